"""The invariants that the server must keep during and after every attack.

A well-behaved control client sees no error, and a p99 latency within three times that of the second
before the attack (or 50 ms). Memory rises by at most 64 MiB. Afterwards connections, descriptors,
tasks and memory return to their baseline, and nothing was written to standard error.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, Self

from tests.abuse.raw import dial
from tests.stress.abuse.cases import Case, Conditions
from tests.stress.abuse.socket_group import SocketGroup, source
from tests.stress.abuse.stage import Server, Stage
from tests.support.checks import Checks
from ztransport_bench.host import environment

QUIET_S = 1.0
RISE_BYTES_MAX = 64 << 20
RESIDENT_SHARE_MAX = 1.10
# Memory that may stay resident after an attack in addition to RESIDENT_SHARE_MAX times the
# baseline. An allocator keeps more than a tenth of a small process's memory.
RESIDENT_FLOOR_BYTES = 4 << 20
SETTLE_S_MAX = 30.0
POLL_S = 0.25
SAMPLE_S = 0.02
WARM_UP_SOCKETS = 2_000
PARTIAL_CLIENT_HELLO = bytes((22, 3, 1, 2))
# A node keeps the idle tasks that its current load needs, so a few extra ones are not a leak.
IDLE_TASKS_MAX = 64


def _warm_up(server: Server) -> None:
    """Open and close many connections once, before the memory baseline is taken.

    The allocator keeps the memory that the first burst of connections needed and reuses it for the
    next. Without a warm-up, that would look like a leak.
    """
    sockets = SocketGroup()
    for number in range(WARM_UP_SOCKETS):
        sock = dial(server.tls, source(number * 2 // WARM_UP_SOCKETS))
        sock.send(PARTIAL_CLIENT_HELLO)
        sockets.add(sock)
    while server.status()["handshaking"] < WARM_UP_SOCKETS:
        time.sleep(SAMPLE_S)
    sockets.close()
    while server.status()["connections"]:
        time.sleep(SAMPLE_S)


class MemoryWatch:
    """Samples the server's resident memory in a thread, and keeps the peak."""

    def __init__(self, pid: int) -> None:
        self._pid = pid
        self._over = threading.Event()
        self._thread = threading.Thread(target=self._sample)
        self.peak_bytes = 0

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._over.set()
        self._thread.join()

    def _sample(self) -> None:
        while not self._over.wait(SAMPLE_S):
            self.peak_bytes = max(self.peak_bytes, environment.resident_bytes(self._pid))


@dataclass(frozen=True, slots=True)
class Baseline:
    """The server's resource use just before the attack."""

    resident_cold: int
    """The server's resident bytes before its first connection; peak memory counts from here."""
    resident: int
    descriptors: int
    tasks: int
    connections: int


@contextmanager
def monitored(stage: Stage, conditions: Conditions, checks: Checks, seed: int) -> Iterator[Case]:
    """Start a server and a well-behaved client for an attack; afterwards check the invariants."""
    server = stage.server(conditions.descriptors_max, hello_timeout_ms=conditions.hello_timeout_ms)
    cold = environment.resident_bytes(server.pid)
    if conditions.descriptors_max is None:
        _warm_up(server)
    control = stage.control(server, conditions.control)
    time.sleep(QUIET_S / 4)
    control.take_window()
    time.sleep(QUIET_S)
    quiet = control.take_window()
    baseline = _baseline(server, cold)
    case = Case(stage, server, control, checks, server.closed(), quiet, cold, seed)
    with MemoryWatch(server.pid) as watch:
        yield case
    _check_control(case, conditions)
    _check_memory(case.checks, watch.peak_bytes - baseline.resident_cold)
    _check_settled(case, baseline)
    _check_errors(case.checks, server)


def _baseline(server: Server, cold: int) -> Baseline:
    status = server.status()
    resident = environment.resident_bytes(server.pid)
    return Baseline(cold, resident, server.descriptors(), status["tasks"], status["connections"])


def _check_control(case: Case, conditions: Conditions) -> None:
    during: dict[str, Any] = case.control.take_window()
    case.checks.check(f"control errors {during['errors'] or 0}", not during["errors"])
    if during["p99_ms"] is None or case.quiet["p99_ms"] is None:
        case.checks.check("the control client got no reply", met=False)
        return
    limit_ms = math.inf if conditions.stalls_control else case.p99_limit_ms
    what = f"control p99 (quiet {case.quiet['p99_ms']:.1f} ms)"
    case.checks.at_most(what, during["p99_ms"], limit_ms, "ms")


def _check_memory(checks: Checks, rise: int) -> None:
    checks.check(f"RSS +{max(rise, 0) / 2**20:.1f} MiB", rise <= RISE_BYTES_MAX)


def _check_settled(case: Case, baseline: Baseline) -> None:
    begin = time.monotonic()
    while True:
        left = _unsettled(case.server, baseline)
        spent = time.monotonic() - begin
        if not left or spent > SETTLE_S_MAX or not case.server.is_alive():
            break
        time.sleep(POLL_S)
    case.checks.check(f"settled in {spent:.0f} s" if not left else f"left: {left}", not left)


def _unsettled(server: Server, baseline: Baseline) -> str:
    """Describe the resources that are still above their baseline; empty if there are none."""
    if not server.is_alive():
        return "the server has died"
    status = server.status()
    resident = environment.resident_bytes(server.pid)
    allowed = baseline.resident * RESIDENT_SHARE_MAX + RESIDENT_FLOOR_BYTES
    left = {
        "connections": status["connections"] - baseline.connections,
        "descriptors": server.descriptors() - baseline.descriptors,
        "tasks": max(0, status["tasks"] - baseline.tasks - IDLE_TASKS_MAX),
        "MiB over": max(0.0, round((resident - allowed) / 2**20, 1)),
    }
    return ", ".join(f"{count} {what}" for what, count in left.items() if count > 0)


def _check_errors(checks: Checks, server: Server) -> None:
    stderr = server.stderr().strip()
    checks.check(
        "no panic" if not stderr else f"stderr: {stderr.splitlines()[-1][:120]}", not stderr
    )
