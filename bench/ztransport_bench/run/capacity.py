"""The search for the number of messages in flight at which throughput stops growing."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cache
from itertools import chain
from statistics import median, stdev

__all__ = ["BACKLOG_S", "Capacity", "Measure", "search"]

STEP = 4
"""The factor by which each step of the search raises the concurrency: large enough that a real gain
in throughput stands out from the noise of a few measurements.
"""
GROWTH_MIN = 1.1
OWN_GROWTH_MIN = 1.3
DECLINE = 0.95
"""Thresholds for the throughput ratio after raising the concurrency by one step: a real gain for
all variants together, a real gain for a single variant, and a real loss for a single variant.
A single variant must reach its threshold in every round.
"""
GAIN_MIN = 1.05
"""The least gain, for all variants together, that makes a last step the peak."""
STANDARD_ERRORS = 2.5
"""The reach of a median's 95 % interval, in standard errors of the mean."""
QUEUEING = 20
"""Messages mostly wait in queues if they take this many times as long as a single one."""
BACKLOG_S = 0.5
"""The longest queueing delay that raising the concurrency may cause at a server. More would end in
timeouts.
"""

Measure = Callable[[str, int], float | None]
"""A function that measures a variant's messages per second at a concurrency, or returns None on
failure.
"""


@dataclass(frozen=True, slots=True)
class Capacity:
    """The search's result: the concurrency by variant, and whether throughput levelled off."""

    in_flight: dict[str, int]
    is_plateau: bool


def search(
    variants: Sequence[str], levels: range, latency_s: float, rounds: int, measure: Measure
) -> Capacity:
    """Raise the concurrency of all variants together, while that gains throughput.

    They get the same concurrency, so that they do the same work. A variant keeps a lower one only
    if it fails, has passed its peak, or has stopped growing and would build up a backlog. A step
    without a clear gain is not taken, because noise could hide a loss. Each step is decided by
    `rounds` pairs of measurements, one at the old and one at the new concurrency; with a single
    pair, the old one is not measured again. `levels` has the bounds, and `latency_s` is the latency
    of a single message.
    """
    level = levels.start
    chosen = dict.fromkeys(variants, level)
    climbing = list(variants)
    if rounds == 1:
        measure = cache(measure)
    while climbing and level * STEP in levels:
        higher = level * STEP
        pairs = _measure_pairs(climbing, level, rounds, measure)
        if not pairs:
            return Capacity(chosen, is_plateau=False)
        gains = {}
        waits_s = {}
        for name, throughputs in pairs.items():
            gains[name] = [high / low for low, high in throughputs]
            _, latest_high = throughputs[-1]
            waits_s[name] = higher / latest_high  # Little's law
        growing = [name for name in gains if min(gains[name]) >= OWN_GROWTH_MIN]
        not_declining = [name for name in gains if max(gains[name]) >= DECLINE]
        # If messages mostly wait in queues, require a larger gain: a small one is noise, and a
        # longer queue slows every later measurement.
        is_queueing = min(waits_s.values()) > QUEUEING * latency_s
        gain_to_keep = GROWTH_MIN if is_queueing else GAIN_MIN
        gain_to_proceed = OWN_GROWTH_MIN if is_queueing else GROWTH_MIN
        joint_gain = _gain(list(chain.from_iterable(gains.values())), is_cautious=is_queueing)
        if growing or joint_gain >= gain_to_keep:
            chosen |= dict.fromkeys(not_declining, higher)
        if not growing and joint_gain < gain_to_proceed:
            return Capacity(chosen, is_plateau=True)
        climbing = [
            name for name in not_declining if name in growing or STEP * waits_s[name] <= BACKLOG_S
        ]
        level = higher
    return Capacity(chosen, is_plateau=not climbing)


def _gain(gains: Sequence[float], *, is_cautious: bool) -> float:
    """Return the median gain, so that one slow measurement neither ends nor prolongs the search.

    If `is_cautious`, return only the part of it that exceeds the noise between the measurements.
    """
    if not is_cautious or len(gains) < 2:
        return median(gains)
    error = stdev(map(math.log, gains)) / math.sqrt(len(gains))
    return median(gains) / math.exp(STANDARD_ERRORS * error)


def _measure_pairs(
    variants: Sequence[str], level: int, rounds: int, measure: Measure
) -> dict[str, list[tuple[float, float]]]:
    """Measure throughput at concurrency `level` and the next step, dropping variants that fail."""
    pairs: dict[str, list[tuple[float, float]]] = {name: [] for name in variants}
    for number in range(rounds):
        # The order alternates, because the second of a pair finds warm caches, which would pass
        # for a gain.
        order = [level, level * STEP]
        if number % 2:
            order.reverse()
        for name in list(pairs):
            throughputs = {}
            for concurrency in order:
                throughput = measure(name, concurrency)
                if not throughput:
                    del pairs[name]
                    break
                throughputs[concurrency] = throughput
            if name in pairs:
                pairs[name].append((throughputs[level], throughputs[level * STEP]))
    return pairs
