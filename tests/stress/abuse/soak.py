"""Checks for leaks over many connections, and for recovery from a killed server."""

from __future__ import annotations

import signal
import time
from dataclasses import replace

from tests.abuse.raw import Target
from tests.stress.abuse.cases import Case
from tests.stress.abuse.stage import Child
from ztransport_bench.host import environment

WARM_UP = 1_000
CONNECTIONS = 10_000
DIALLING = 8
GROWTH_SHARE_MAX = 1.02
GROWTH_FLOOR_BYTES = 1 << 20
CALLERS = 64
DEADLINE_S = 2.0
DEADLINE_SLACK_S = 0.25
LOAD_S = 1.0
RESTART_S_MAX = 5.0
LINGER_S = 0.5


def connection_churn(case: Case) -> None:
    """Opening and closing 10,000 TLS connections leaks no memory, descriptors or tasks."""
    setup = replace(case.stage.client_setup(case.server), callers=DIALLING)
    churner = case.stage.client("churn", setup)
    churner.ask(WARM_UP)
    before = [_footprint(child) for child in (case.server, churner)]
    tasks = case.server.status()["tasks"], churner.ask(0)["tasks"]
    churned = churner.ask(CONNECTIONS)
    case.checks.note(f"{CONNECTIONS / churned['seconds']:,.0f} connections/s")
    after = [_footprint(child) for child in (case.server, churner)]
    for name, (was_bytes, was_open), (is_bytes, is_open) in zip(
        ("server", "client"), before, after, strict=True
    ):
        allowed = was_bytes * GROWTH_SHARE_MAX + GROWTH_FLOOR_BYTES
        grown = (is_bytes - was_bytes) / 2**20
        case.checks.check(f"{name} {grown:+.1f} MiB", is_bytes <= allowed)
        case.checks.exactly(f"{name} descriptors", is_open - was_open, 0)
    case.checks.exactly("tasks", (case.server.status()["tasks"], churned["tasks"]), tasks)
    case.checks.counted(case.closed(), closed_in_order=CONNECTIONS + WARM_UP)


def _footprint(child: Child) -> tuple[int, int]:
    """Return a process's resident bytes and descriptor count, once that count is stable."""
    now, before = child.descriptors(), -1
    while now != before:
        time.sleep(LINGER_S)
        now, before = child.descriptors(), now
    return environment.resident_bytes(child.pid), now


def killed_server(case: Case) -> None:
    """Calls to a killed server fail by their deadline, and succeed again after its restart."""
    victim = case.stage.server()
    setup = replace(case.stage.client_setup(victim), callers=CALLERS, timeout_s=DEADLINE_S)
    caller = case.stage.client("control", setup)
    time.sleep(LOAD_S)
    caller.take_window()
    victim.send(signal.SIGKILL)
    time.sleep(DEADLINE_S * 2)
    failed = caller.take_window()
    typed = set(failed["errors"]) <= {"ConnectionLost", "DeadlineExceeded"}
    enough = sum(failed["errors"].values()) >= CALLERS
    case.checks.check(f"{failed['errors']}", typed and enough)
    limit = DEADLINE_S + DEADLINE_SLACK_S
    case.checks.at_most("slowest to fail", failed["slowest_error_s"], limit, "s")
    _restart(case, caller, victim.tls)


def _restart(case: Case, caller: Child, was: Target) -> None:
    begin = time.monotonic()
    case.stage.server(port=was.endpoint[1])
    caller.take_window()
    answered: int = 0
    while not answered and time.monotonic() - begin < RESTART_S_MAX:
        time.sleep(DEADLINE_SLACK_S)
        answered = caller.take_window()["calls"]
    case.checks.check(f"{answered} calls after the restart", answered > 0)
