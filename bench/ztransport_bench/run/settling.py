"""Warms the server of a `--command` at full load, if its CPU time for a request falls with use.

A server that compiles code just in time keeps up with a rate long before it is warm, and needs
several times the CPU time until then. But a flood can also spoil the windows after it (see
`load_order`). So the processes of the calibration, which are flooded anyway, show whether a server
needs one. If it does, each later process gets the same number of requests.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from statistics import fmean

from ztransport_bench.plan.variants import Variant
from ztransport_bench.plan.workloads import Profile
from ztransport_bench.record.window import Window
from ztransport_bench.run import calibration
from ztransport_bench.stats import metrics
from ztransport_bench.testbed.load_generator import Asked

PROBE_S = 0.1
PROBES_MIN = 6
REQUESTS_MIN = 10_000
HOT_S = 1.5
"""A compiler waits until code is hot, so the CPU time may be level at first. It is judged after so
many probes and requests, or else after this CPU time. Even a short run waits that long, once.
"""
SETTLED_SHARE = 0.9
"""The CPU time has settled if the last third of the probes needs this share of the middle third's.
The thirds grow with the warm-up, so a slow fall shows too.
"""
COLD_FACTOR = 1.3
"""A server starts cold if the first third needs this many times the CPU time of the last."""
LIMIT_S = 5.0
"""The longest warm-up of one process, in a run without `--duration`."""

Flood = Callable[[], Sequence[Window]]
"""Sends one probe at full load. With `--before`, it returns a window for each side."""


@dataclass(frozen=True, slots=True)
class Settling:
    """The warm-up that a server needs. It is stored, so that an interrupted run can resume."""

    requests: int = 0
    is_settled: bool = True
    """Whether that is known to be enough."""


def applies_to(profile: Profile) -> bool:
    """Whether a run's servers may compile their code. The others run on CPython."""
    return bool(profile.custom and profile.custom.commands)


def limit_s(profile: Profile, generation_s: float) -> float:
    """Return how long one process may be warmed, if `--duration` leaves a generation this time."""
    if not profile.duration_s:
        return LIMIT_S
    processes = profile.starts_per_generation * len(profile.variants) * len(profile.handlers)
    return generation_s / processes


def probe(profile: Profile, workload: str, variant: Variant) -> Asked:
    """Specify a probe. It needs no calibration, since that must have warm servers too."""
    work = profile.work(workload)
    if not work.window_is_fixed:
        work = work.with_in_flight(calibration.start_of_search(work))
    return Asked(variant, work, None, PROBE_S, profile.warm_up_s, keeps_connections=True)


def find(flood: Flood, seconds_max: float) -> Settling:
    """Flood a new process until its CPU time for a request has stopped falling."""
    probes: list[Sequence[Window]] = []
    begun = time.monotonic()
    while True:
        windows = flood()
        spent_s = (time.monotonic() - begun) / len(windows)
        if not all(map(_is_served, windows)):  # The server must not be flooded before its rate.
            return Settling(is_settled=False)
        probes.append(windows)
        if len(probes) < 3:
            continue
        sides = list(zip(*probes, strict=True))
        is_warm = all(_is_hot(side) and _has_settled(side) for side in sides)
        if is_warm or spent_s >= max(seconds_max, HOT_S):
            break
    cold = [side for side in sides if _starts_cold(side)]
    return Settling(max(map(_requests_needed, cold), default=0), all(map(_has_settled, cold)))


def warm(flood: Flood, requests: int, seconds_max: float) -> bool:
    """Give a new process its requests. Return False if it may still be cold."""
    served = 0
    begun = time.monotonic()
    while True:
        windows = flood()
        spent_s = (time.monotonic() - begun) / len(windows)
        served += min(window.count for window in windows)
        if served >= requests or spent_s >= seconds_max or not all(map(_is_served, windows)):
            return 2 * served >= requests  # The second half is only a margin.


def _is_served(window: Window) -> bool:
    """Whether all requests succeeded. A rejection is cheap, and would look like a warm server."""
    return bool(window.count) and not (window.errors or window.rejected)


def _thirds(windows: Sequence[Window]) -> tuple[Sequence[Window], ...]:
    third = len(windows) // 3
    return windows[: -2 * third], windows[-2 * third : -third], windows[-third:]


def _is_hot(windows: Sequence[Window]) -> bool:
    cpu_s = sum(window.count * _cpu_us([window]) for window in windows) / 1e6
    return cpu_s >= HOT_S or (len(windows) >= PROBES_MIN and _requests(windows) >= REQUESTS_MIN)


def _has_settled(windows: Sequence[Window]) -> bool:
    _, middle, last = _thirds(windows)
    return _cpu_us(last) >= SETTLED_SHARE * _cpu_us(middle)


def _starts_cold(windows: Sequence[Window]) -> bool:
    first, _, last = _thirds(windows)
    return _cpu_us(first) > COLD_FACTOR * _cpu_us(last)


def _requests_needed(windows: Sequence[Window]) -> int:
    first, middle, _ = _thirds(windows)
    return _requests([*first, *middle] if _has_settled(windows) else windows)


def _requests(windows: Sequence[Window]) -> int:
    return sum(window.count for window in windows)


def _cpu_us(windows: Sequence[Window]) -> float:
    return fmean(metrics.value(window, "broker") or 0.0 for window in windows)
