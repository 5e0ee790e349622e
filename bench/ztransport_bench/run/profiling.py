"""Profiles both sides of a finished run with `--before`, to find out where the time went.

New servers are profiled after all measurements, so that the profiler changes no figure.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path

from ztransport_bench.changes import cpu_causes, profile_growth
from ztransport_bench.changes.run_changes import Change
from ztransport_bench.host.errors import BenchError
from ztransport_bench.host.processes import Role
from ztransport_bench.host.profiler import Owner
from ztransport_bench.plan.workloads import Workload
from ztransport_bench.record import Record, validity
from ztransport_bench.run import pair_turns
from ztransport_bench.servers import user_code
from ztransport_bench.servers.profiled_server import ATTACH, CLEAR, LIBRARIES, SAVE, TAKE
from ztransport_bench.testbed.load_generator import (
    IN_FLIGHT_MAX,
    KEPT_WARM_UP_SHARE,
    Asked,
    Measured,
)
from ztransport_bench.testbed.session import Session

ROUNDS = 30
WINDOW_S = 0.08
SENDS_MIN = 3
"""At a low rate, a window is lengthened until it expects this many messages."""
SECONDS_MAX = 20.0
PROBE_CALLS = 50
PROBE_S = 0.5
BUSY_SHARE = 0.5
"""The profiler slows a server severalfold, so the rate is lowered to this share of its core."""


def profile_both_sides(
    session: Session, spec: Asked, cpu: Change, files: Sequence[Path], seconds: float = SECONDS_MAX
) -> Record:
    """Save the new and the earlier code's profile, and return what explains `cpu`.

    Both sides get the same messages at one rate, in turns, for up to `seconds`. Raises BenchError.
    """
    session.hosts.broker.profile_next_servers()
    session.restart(session.generation + 1)
    _warm_up(session, spec)
    servers = [
        _server(session, pair_turns.aim_at_side(spec, is_before=False)),
        _server(session, pair_turns.aim_at_side(spec, is_before=True)),
    ]
    is_users_by_file = dict(_edited_files(spec.work))
    edited_library_files = [file for file, is_users in is_users_by_file.items() if not is_users]
    code_differs = any(is_users_by_file.values())
    changed = _changed_libraries(servers, edited_library_files)

    _command(servers, ATTACH, *changed)
    rounds, messages = _profile_rounds(session, spec, servers, min(seconds, SECONDS_MAX))
    profiles = [_save_profile(server, file) for server, file in zip(servers, files, strict=False)]

    places = profiles[0]["places"]
    grown_names = cpu_causes.grown_functions(rounds, messages, cpu.a, cpu.b)
    grown = [_place(places, name) for name in grown_names]
    if code_differs:
        rounds = cpu_causes.at_equal_use(rounds, [profile["entries"] for profile in profiles])
    owners = cpu_causes.grown_libraries(rounds, messages, cpu.a, cpu.b)
    libraries = [changed[owner.distribution] | _function_places(places, owner) for owner in owners]
    return {"grown": grown, "libraries": libraries, "code_differs": code_differs}


def _edited_files(work: Workload) -> Iterator[tuple[str, bool]]:
    """Yield the source files that the sides import in two versions, and which are the user's."""
    assert work.handler is not None  # `--before` is refused without one
    assert work.before is not None  # checked by the caller
    earlier = work.before.handler.modules
    for name, (file, content) in work.handler.modules.items():
        if name not in earlier:
            continue
        _, earlier_content = earlier[name]
        # Two builds of one extension differ even if its source does not.
        if earlier_content != content and file.endswith(".py"):
            yield file, user_code.is_own(work.handler.module, name, Path(file))


def _changed_libraries(servers: Sequence[Role], edited: Sequence[str]) -> dict[str, Record]:
    """Find the distributions that are new, or have another version or an edited file."""
    new, old = _command(servers, LIBRARIES, *edited)
    changed = {}
    for name, version in new["versions"].items():
        earlier_version = old["versions"].get(name)
        if version != earlier_version or name in new["of_files"]:
            changed[name] = {"name": name, "version": version, "earlier_version": earlier_version}
    return changed


def _profile_rounds(
    session: Session, spec: Asked, servers: Sequence[Role], seconds: float
) -> tuple[list[profile_growth.Round], float]:
    """Return each round's profiles, and the number of messages that a side got in all."""
    spec = _bearable_spec(session, spec)
    _measure_both_sides(session, spec)
    _command(servers, CLEAR)
    rounds: list[profile_growth.Round] = []
    messages = 0.0
    deadline = time.monotonic() + seconds
    while len(rounds) < ROUNDS and time.monotonic() < deadline:
        new, _ = _measure_both_sides(session, replace(spec, round=len(rounds)))
        # The profiler also sees the window's warm-up, which the result does not count.
        messages += new.said["sent"] * (1 + KEPT_WARM_UP_SHARE)
        rounds.append(_command(servers, TAKE))
    return rounds, messages


def _save_profile(server: Role, file: Path) -> Record:
    (result,) = _command([server], SAVE, str(file.resolve()))
    if not file.exists():
        raise BenchError("the server has a profiler of its own")
    return result


def _place(places: Record, name: str) -> Record:
    return dict(zip(("file", "line", "name"), places[name], strict=True))


def _function_places(places: Record, owner: Owner) -> Record:
    caller = _place(places, owner.function) if owner.function else None
    return {"function": _place(places, owner.inner), "caller": caller}


def _warm_up(session: Session, spec: Asked) -> None:
    """Let the first messages fill caches and pools, which takes far too long under the profiler."""
    pair_turns.measure_sides(session, _probe_spec(spec))  # Its replies may come too late.
    pair_turns.measure_sides(session, spec)


def _probe_spec(spec: Asked) -> Asked:
    """Return a short closed loop with one message in flight."""
    single = replace(spec.work, connections=1, publishers=1, window=1)
    return Asked(spec.variant, single, None, PROBE_S, WINDOW_S, calls_max=PROBE_CALLS)


def _bearable_spec(session: Session, spec: Asked) -> Asked:
    """Return a short window at a rate that both sides carry under the profiler."""
    costs_us = []
    for side in _measure_both_sides(session, _probe_spec(spec)):
        cpu_us = side.spent.cpu_us_per(side.said["sent"])
        costs_us.append(cpu_us["broker"] or 1.0)
    rate_max = BUSY_SHARE * 1e6 / max(costs_us)
    rate = min(spec.rate, rate_max) if spec.rate else rate_max
    seconds = max(WINDOW_S, SENDS_MIN / rate)
    return replace(spec, rate=rate, seconds=seconds, in_flight_max=IN_FLIGHT_MAX)


def _measure_both_sides(session: Session, spec: Asked) -> list[Measured]:
    """Run one window on each side. Raises BenchError if either fails."""
    outcomes = pair_turns.measure_sides(session, spec, earlier_first=spec.round % 2 == 1)
    sides = [outcome.measured for outcome in outcomes if outcome.measured and not outcome.mishaps]
    has_unfinished = any(validity.UNFINISHED & side.said["errors"].keys() for side in sides)
    if len(sides) < 2 or has_unfinished:
        raise BenchError("a server failed under the profiler")
    return sides


def _server(session: Session, spec: Asked) -> Role:
    server = session.stack(spec.variant).broker_of(spec.work.via)
    assert isinstance(server, Role)  # only proxies are not
    return server


def _command(servers: Sequence[Role], *words: str) -> list[Record]:
    replies = [server.ask(words) for server in servers]
    if not all("result" in reply for reply in replies):
        raise BenchError("a server failed under the profiler")
    return [reply["result"] for reply in replies]
