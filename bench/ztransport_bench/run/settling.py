"""Warms the server of a `--command` at full load, if its CPU time for a request falls with use.

A server that compiles code just in time keeps up with a rate long before it is warm, and needs
several times the CPU time until then. But a flood can also spoil the windows after it (see
`load_order`). So the processes of the calibration, which are flooded anyway, show whether a command
needs one. If it does, each later process of that command gets the requests that made the first one
warm. Every command is judged alone, because TLS has much more code to compile than plaintext.
"""

from __future__ import annotations

import math
import time
from bisect import bisect_left
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import accumulate

from ztransport_bench.plan.variants import PLAIN, Variant
from ztransport_bench.plan.workloads import Profile
from ztransport_bench.record.window import Between, Window
from ztransport_bench.run import calibration, duration_plan
from ztransport_bench.stats import metrics
from ztransport_bench.testbed.load_generator import Asked

PROBE_S = 0.1
PAUSE_S = 0.02
BUSY_SHARE = 0.2
"""A compiler with a backlog takes a steady share of the core, so the CPU time is level meanwhile.
But it also works in the pause before each probe. A warm server uses less than this share of that.
"""
HTTP_IN_FLIGHT = 8
PROBES_MIN = 6
REQUESTS_MIN = 10_000
LEVEL_S = 5.0
"""A compiler waits until code is hot, so the CPU time may be level at first: Tomcat's is for two
seconds. It is judged after so many probes and requests, or else after this time under load, without
the share that other programs took. Even a short run waits that long, once for each command.
"""
BUSY_LEVEL_S = 30.0
"""The same time for a server that works in the pauses. If it stays level, that is no compiler."""
SETTLED_SHARE = 0.9
"""The CPU time has settled if the last third of the requests needs this share of the middle
third's. The thirds grow with the warm-up, so a slow fall shows too.
"""
COLD_FACTOR = 1.3
"""A server starts cold if the first third needs this many times the CPU time of the last."""
FIRST_PROBES = 3
COMPILING_FACTOR = 2.5
COMPILED_REQUESTS = 50_000
COMPILED_CPU_S = 40.0
"""A server may compile in tiers if its first probes need `COMPILING_FACTOR` times its latest CPU
time, or if it worked only in the early pauses. Between two tiers, Tomcat's CPU time is level for
20,000 requests, at three times its final value. So such a server has settled only after this many
requests, or this CPU time.
"""
REQUESTS_PER_CONNECTION = 20
"""The flood of a server's own TLS has handshakes, because their code must be compiled too.
Tomcat needs about 5,000 of them, and 100,000 requests.
"""
LIMIT_S_MIN = 15.0
LIMIT_S_MAX = 180.0
"""Without `--duration`, one process may be warmed for twice the run's time, within these bounds."""
DURATION_S_MIN = 1.5
"""A warm-up has this time even if `--duration` leaves none: a late verdict is better than none."""
GENERATIONS_S = 120.0
"""Such a run restarts its processes less often if their warm-ups would take longer than this."""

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


def limit_s(profile: Profile, generation_s: float, variants: int) -> float:
    """Return how long one process may be warmed.

    With `--duration`, the processes of so many `variants` share the time `generation_s`.
    """
    if not profile.duration_s:
        return min(LIMIT_S_MAX, max(LIMIT_S_MIN, 2 * profile.seconds_expected))
    processes = profile.starts_per_generation * variants * len(profile.handlers)
    return max(DURATION_S_MIN, generation_s / processes)


def generations(profile: Profile, warming_s: float) -> int:
    """Return `Profile.generations` for a run without `--duration`; 0 if it needs no fewer."""
    planned = sum(map(profile.restarts_at, range(profile.blocks)))
    affordable = max(duration_plan.GENERATIONS_MIN, math.floor(GENERATIONS_S / max(warming_s, 1)))
    return affordable if affordable < planned else 0


def flood_of(
    profile: Profile, workload: str, variant: Variant, measure: Callable[[Asked], Sequence[Window]]
) -> Flood:
    """Return the flood of a variant. It needs no calibration, which must have warm servers too."""
    work = profile.work(workload)
    if not work.window_is_fixed:
        work = work.with_in_flight(calibration.start_of_search(work))
    if calibration.has_pool(work) and variant.listened != PLAIN:
        requests = work.requests_per_connection or REQUESTS_PER_CONNECTION
        work = replace(work, requests_per_connection=requests)
    spec = Asked(variant, work, None, PROBE_S, profile.warm_up_s, keeps_connections=True)
    if calibration.has_pool(work) and not work.window_is_fixed:
        # A few requests in flight keep a server busy, but those of a slow page would time out.
        trial = measure(replace(spec, warm_up_s=0.0, calls_max=2))
        if all(window.count == 2 for window in trial):
            spec = replace(spec, work=work.with_in_flight(HTTP_IN_FLIGHT))

    def flood() -> Sequence[Window]:
        time.sleep(PAUSE_S)
        return measure(spec)

    return flood


def find(flood: Flood, seconds_max: float, *, is_likely_cold: bool = False) -> Settling:
    """Flood a new process until its CPU time for a request has stopped falling.

    One that shows no cold start gets only `LEVEL_S`, unless it `is_likely_cold`.
    """
    seconds_max = max(LIMIT_S_MIN, seconds_max)  # In less time, noise could decide.
    probes: list[Sequence[Window]] = []
    curves: list[_Curve] = []
    begun = time.monotonic()
    while all(map(_is_served, windows := flood())):
        spent_s = (time.monotonic() - begun) / len(windows)
        probes.append(windows)
        if len(probes) < FIRST_PROBES:
            continue
        curves = [_Curve(side) for side in zip(*probes, strict=True)]
        unsure = [curve for curve in curves if not (curve.is_hot() and curve.has_settled())]
        are_level = not is_likely_cold and all(curve.is_level() for curve in unsure)
        if not unsure or are_level or spent_s >= seconds_max:
            return _needed(curves)
    needed = _needed(curves)
    # A server that fails under a flood must not get one before its rate, unless it is known cold.
    return needed if needed.requests else Settling(is_settled=False)


def _needed(curves: Sequence[_Curve]) -> Settling:
    cold = [curve for curve in curves if curve.starts_cold()]
    requests = max((curve.requests_needed() for curve in cold), default=0)
    return Settling(requests, all(curve.has_settled() for curve in cold))


def levelled(by_command: Mapping[str, Settling]) -> dict[str, Settling]:
    """Give the commands that seem warm the shortest warm-up of those that start cold.

    They run the same program, whose cold start may only have been too slight to show in them.
    """
    cold = [needed for needed in by_command.values() if needed.requests and needed.is_settled]
    least = min(cold, key=lambda needed: needed.requests, default=Settling())
    return {name: least if own == Settling() else own for name, own in by_command.items()}


def warm(flood: Flood, needed: Settling, seconds_max: float) -> bool:
    """Give a new process its requests. Return False if it may still be cold."""
    if not needed.is_settled:  # A long warm-up would not bring a verdict either.
        seconds_max = min(seconds_max, LEVEL_S)
    served = 0
    begun = time.monotonic()
    while True:
        windows = flood()
        spent_s = (time.monotonic() - begun) / len(windows)
        served += min(window.count for window in windows)
        if served >= needed.requests or spent_s >= seconds_max or not all(map(_is_served, windows)):
            return 2 * served >= needed.requests  # The second half is only a margin.


def _is_served(window: Window) -> bool:
    """Whether all requests succeeded. A rejection is cheap, and would look like a warm server."""
    return bool(window.count) and not (window.errors or window.rejected)


def _accumulated_us(probes: Sequence[Window], role: str) -> list[float]:
    """Return a role's CPU time before each probe, and at the end. An unknown cost counts as 1."""
    used_us = (probe.count * (metrics.value(probe, role) or 1.0) for probe in probes)
    return [0.0, *accumulate(used_us)]


class _Curve:
    """The CPU time of one process against the requests that it has served, in three probes or more.

    A position is the number of probes so far. A cost is relative to the load's own CPU time, which
    follows the machine's speed: on a shared machine, that can double from one second to the next.
    """

    def __init__(self, probes: Sequence[Window]) -> None:
        self._end = len(probes)
        self._served = [0, *accumulate(probe.count for probe in probes)]
        self._used_us = _accumulated_us(probes, "broker")
        self._load_us = _accumulated_us(probes, "generator")
        self._pauses = [probe.between or Between(0.0, 0.0) for probe in probes]
        self._loaded_s = sum(probe.seconds * (1 - (probe.foreign_share or 0)) for probe in probes)
        self._requests = self._served[-1]
        self._middle = min(self._position(self._requests / 3), self._end - 2)
        self._last = max(self._middle + 1, self._position(2 * self._requests / 3) - 1)
        self._latest_cost = self._cost(self._last, self._end)

    def _position(self, requests: float) -> int:
        return min(self._end, bisect_left(self._served, requests))

    def _cost(self, begin: int, end: int) -> float:
        used_us = self._used_us[end] - self._used_us[begin]
        return used_us / (self._load_us[end] - self._load_us[begin])

    def _us(self, begin: int, end: int) -> float:
        used_us = self._used_us[end] - self._used_us[begin]
        return used_us / (self._served[end] - self._served[begin])

    def _is_busy(self, begin: int, end: int) -> bool:
        pauses = self._pauses[begin:end]
        return sum(one.cpu_s for one in pauses) > BUSY_SHARE * sum(one.seconds for one in pauses)

    def _may_compile(self) -> bool:
        if self._cost(0, FIRST_PROBES) > COMPILING_FACTOR * self._latest_cost:
            return True
        return self._is_busy(0, self._middle) and not self._is_busy(self._last, self._end)

    def is_hot(self) -> bool:
        """Whether a compiler would have begun its work."""
        return self._end >= PROBES_MIN and self._requests >= REQUESTS_MIN

    def is_level(self) -> bool:
        """Whether a cold start would have shown by now, and has not."""
        level_s = BUSY_LEVEL_S if self._is_busy(self._last, self._end) else LEVEL_S
        return self._loaded_s >= level_s and not self.starts_cold()

    def starts_cold(self) -> bool:
        """Whether the first requests cost clearly more than the latest."""
        if self._may_compile():
            return True
        # The load's own CPU time also varies with how many replies it gets at once.
        is_dearer = self._us(0, self._middle) > COLD_FACTOR * self._us(self._last, self._end)
        return is_dearer and self._cost(0, self._middle) > COLD_FACTOR * self._latest_cost

    def has_settled(self) -> bool:
        """Whether the cost has stopped falling, and is unlikely to fall again."""
        is_early = self._requests < COMPILED_REQUESTS and self._used_us[-1] < 1e6 * COMPILED_CPU_S
        if (is_early and self._may_compile()) or self._is_busy(self._last, self._end):
            return False
        return self._latest_cost >= SETTLED_SHARE * self._cost(self._middle, self._last)

    def requests_needed(self) -> int:
        """Return twice the requests after which the cost was the latest one, or else all."""
        for begin in range(1, self._last):
            end = self._position(2 * self._served[begin])
            is_level = self._latest_cost >= SETTLED_SHARE * self._cost(begin, end)
            if is_level and not self._is_busy(begin, end):
                return self._served[end]
        return self._requests
