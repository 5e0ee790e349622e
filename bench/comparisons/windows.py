"""Runs and times the closed-loop measurement windows that all comparisons share."""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field

from ztransport_bench.host import environment

__all__ = [
    "WARM_UP_S",
    "WARM_UP_SHARE",
    "WINDOW_S",
    "Phase",
    "Reading",
    "Window",
    "measure",
    "phase",
    "reading",
    "repeat",
    "window",
]

WINDOW_S = 0.03
"""The default length of one measurement. A shared machine's speed jumps several times a second, so
only measurements that are close in time compare well.
"""
WARM_UP_SHARE = 0.1
"""The warm-up before each measurement, as a fraction of its length. It refills the CPU caches,
which the other transports have used in the meantime.
"""
WARM_UP_S = 0.2
"""The warm-up before a single long measurement that is not interleaved with others."""
CALLS_FOR_P99_MIN = 100


@dataclass(slots=True)
class Phase:
    """A period of load that lasts until `end_ns`. Callers append each call's latency in ns."""

    end_ns: int
    latencies_ns: list[int] = field(default_factory=list)
    sent: int = 0
    """The number of one-way messages sent. They have no latency samples."""


@dataclass(frozen=True, slots=True)
class Reading:
    """The wall clock, this process's CPU clock and those of other processes, at one moment."""

    at_ns: int
    own_cpu_ns: int
    cpu_ns: tuple[int, ...]


@dataclass(slots=True)
class Window:
    """The measurements between two clock readings: CPU in seconds, latency percentiles in µs."""

    count: int
    seconds: float
    own_cpu_s: float
    cpu_s: list[float]
    p50_us: float | None = None
    p99_us: float | None = None


def phase(seconds: float) -> Phase:
    """Return a period of load that starts now and ends after `seconds`."""
    return Phase(time.perf_counter_ns() + int(seconds * 1e9))


def reading(pids: Sequence[int]) -> Reading:
    """Read the wall clock, and the CPU clocks of this process and of `pids`."""
    others = tuple(environment.cpu_ns(pid) for pid in pids)
    return Reading(time.perf_counter_ns(), time.process_time_ns(), others)


async def repeat(call: Callable[[], Awaitable[object]], stretch: Phase) -> None:
    """Run one caller's closed loop: call repeatedly until `stretch` ends, timing each call."""
    clock = time.perf_counter_ns
    record = stretch.latencies_ns.append
    end = stretch.end_ns
    begin = clock()
    while begin < end:
        await call()
        done = clock()
        record(done - begin)
        begin = done


def window(begin: Reading, end: Reading, count: int, latencies_ns: Sequence[int] = ()) -> Window:
    """Compute time and CPU use between two clock readings. A p99 needs at least 100 calls."""
    result = Window(
        count=count,
        seconds=(end.at_ns - begin.at_ns) / 1e9,
        own_cpu_s=(end.own_cpu_ns - begin.own_cpu_ns) / 1e9,
        cpu_s=[
            (after_ns - before_ns) / 1e9
            for before_ns, after_ns in zip(begin.cpu_ns, end.cpu_ns, strict=True)
        ],
    )
    ordered = sorted(latencies_ns)
    if ordered:
        result.p50_us = ordered[len(ordered) // 2] / 1e3
    if len(ordered) >= CALLS_FOR_P99_MIN:
        result.p99_us = ordered[len(ordered) * 99 // 100] / 1e3
    return result


async def measure(
    run: Callable[[Phase], Awaitable[None]],
    seconds: float,
    pids: Sequence[int],
    warm_up_s: float = WARM_UP_S,
) -> Window:
    """Warm up and measure a closed loop. `run` must call until the given `Phase` has ended."""
    await run(phase(warm_up_s))
    stretch = phase(seconds)
    begin = reading(pids)
    await run(stretch)
    return window(begin, reading(pids), len(stretch.latencies_ns), stretch.latencies_ns)
