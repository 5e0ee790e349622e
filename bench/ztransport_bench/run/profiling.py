"""Profiles both sides of a finished run with `--before`, to find out where the time went."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path

from ztransport_bench.analysis import cpu_causes, profile_growth, validity
from ztransport_bench.analysis.record import Record
from ztransport_bench.analysis.run_changes import Change
from ztransport_bench.host.errors import BenchError
from ztransport_bench.host.processes import Role
from ztransport_bench.host.profiler import Owner
from ztransport_bench.plan.workloads import Workload
from ztransport_bench.run import pair_turns, user_code
from ztransport_bench.run.driver import IN_FLIGHT_MAX, KEPT_WARM_UP_SHARE, Asked, Measured
from ztransport_bench.run.profiled_server import ATTACH, CLEAR, LIBRARIES, SAVE, TAKE
from ztransport_bench.run.session import Session

ROUNDS, WINDOW_S, SENDS_MIN, SECONDS_MAX = 30, 0.08, 3, 20.0
PROBE_CALLS, PROBE_S = 50, 0.5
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
        _server(session, pair_turns.aim_at_side(spec, is_before=side)) for side in (False, True)
    ]
    edited = dict(_edited_files(spec.work))
    changed = _changed_libraries(servers, [file for file in edited if not edited[file]])
    _command(servers, ATTACH, *changed)
    rounds, count = _rounds(session, spec, servers, min(seconds, SECONDS_MAX))
    saved = [*map(_saved, servers, files)]
    places = saved[0]["places"]
    grown = [
        _place(places, name) for name in cpu_causes.grown_functions(rounds, count, cpu.a, cpu.b)
    ]
    if code_differs := any(edited.values()):
        rounds = cpu_causes.at_equal_use(rounds, [one["entries"] for one in saved])
    owners = cpu_causes.grown_libraries(rounds, count, cpu.a, cpu.b)
    libraries = [changed[one.distribution] | _functions(places, one) for one in owners]
    return {"grown": grown, "libraries": libraries, "code_differs": code_differs}


def _edited_files(work: Workload) -> Iterator[tuple[str, bool]]:
    """Yield the source files that the sides import in two versions, and which are the user's."""
    assert work.handler is not None  # `--before` is refused without one
    assert work.before is not None  # checked by the caller
    earlier = work.before.handler.modules
    for name, (file, content) in work.handler.modules.items():
        # Two builds of one extension differ even if its source does not.
        if name in earlier and earlier[name][1] != content and file.endswith(".py"):
            yield file, user_code.is_own(work.handler.module, name, Path(file))


def _changed_libraries(servers: Sequence[Role], edited: Sequence[str]) -> dict[str, Record]:
    """Find the distributions that are new, or have another version or an edited file."""
    new, old = _command(servers, LIBRARIES, *edited)
    return {
        name: {"name": name, "version": version, "earlier_version": old["versions"].get(name)}
        for name, version in new["versions"].items()
        if version != old["versions"].get(name) or name in new["of_files"]
    }


def _rounds(
    session: Session, spec: Asked, servers: Sequence[Role], seconds: float
) -> tuple[list[profile_growth.Round], float]:
    """Return each round's profiles, and the number of messages that a side got in all."""
    spec = _lightened(session, spec)
    _loaded(session, spec)
    _command(servers, CLEAR)
    rounds: list[profile_growth.Round] = []
    count = 0.0
    end = time.monotonic() + seconds
    while len(rounds) < ROUNDS and time.monotonic() < end:
        new, _ = _loaded(session, replace(spec, round=len(rounds)))
        count += new.said["sent"] * (1 + KEPT_WARM_UP_SHARE)
        rounds.append(_command(servers, TAKE))
    return rounds, count


def _saved(server: Role, file: Path) -> Record:
    (result,) = _command([server], SAVE, str(file.resolve()))
    if not file.exists():
        raise BenchError("the server has a profiler of its own")
    return result


def _place(places: Record, name: str) -> Record:
    return dict(zip(("file", "line", "name"), places[name], strict=True))


def _functions(places: Record, owner: Owner) -> Record:
    caller = _place(places, owner.function) if owner.function else None
    return {"function": _place(places, owner.inner), "caller": caller}


def _warm_up(session: Session, spec: Asked) -> None:
    """Let the first messages fill caches and pools, which takes far too long under the profiler."""
    pair_turns.measure_sides(session, _probe(spec))  # Its replies may come too late.
    pair_turns.measure_sides(session, spec)


def _probe(spec: Asked) -> Asked:
    single = replace(spec.work, connections=1, publishers=1, window=1)
    return Asked(spec.variant, single, None, PROBE_S, WINDOW_S, calls_max=PROBE_CALLS)


def _lightened(session: Session, spec: Asked) -> Asked:
    """Return a short window at a rate that both sides carry under the profiler."""
    sides = (one.spent.cpu_us_per(one.said["sent"]) for one in _loaded(session, _probe(spec)))
    most = BUSY_SHARE * 1e6 / max(cpu_us["broker"] or 1.0 for cpu_us in sides)
    rate = min(spec.rate or most, most)
    seconds = max(WINDOW_S, SENDS_MIN / rate)
    return replace(spec, rate=rate, seconds=seconds, in_flight_max=IN_FLIGHT_MAX)


def _loaded(session: Session, spec: Asked) -> list[Measured]:
    outcomes = pair_turns.measure_sides(session, spec, earlier_first=spec.round % 2 == 1)
    sides = [one.measured for one in outcomes if one.measured and not one.mishaps]
    if len(sides) < 2 or any(validity.UNFINISHED & one.said["errors"].keys() for one in sides):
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
