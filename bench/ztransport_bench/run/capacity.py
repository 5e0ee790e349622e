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
GROWTH_MIN, OWN_GROWTH_MIN, DECLINE = 1.1, 1.3, 0.95
"""Thresholds for the throughput ratio after raising the concurrency by one step: a real gain for
all variants together, a real gain for a single variant, and a real loss for a single variant.
A single variant must reach its threshold in every round.
"""
GAIN_MIN = 1.05
"""The least gain, for all variants together, that makes a last step the peak."""
STANDARD_ERRORS = 2.5
"""The reach of a median's 95 % interval, in standard errors of the mean."""
QUEUEING = 20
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
    chosen, climbing, level = dict.fromkeys(variants, levels.start), list(variants), levels.start
    measure = cache(measure) if rounds == 1 else measure
    while climbing and (higher := level * STEP) in levels:
        if not (pairs := _pairs(climbing, level, rounds, measure)):
            return Capacity(chosen, is_plateau=False)
        gains = {name: [high / low for low, high in own] for name, own in pairs.items()}
        growing = [name for name, own in gains.items() if min(own) >= OWN_GROWTH_MIN]
        waits_s = {name: higher / own[-1][1] for name, own in pairs.items()}
        # If messages mostly wait in queues, require a larger gain: a small one is noise, and a
        # longer queue slows every later measurement.
        is_queueing = min(waits_s.values()) > QUEUEING * latency_s
        together = _gain(list(chain.from_iterable(gains.values())), is_cautious=is_queueing)
        rising = [name for name, own in gains.items() if max(own) >= DECLINE]
        keep, proceed = (GROWTH_MIN, OWN_GROWTH_MIN) if is_queueing else (GAIN_MIN, GROWTH_MIN)
        if growing or together >= keep:
            chosen |= dict.fromkeys(rising, higher)
        if not growing and together < proceed:
            return Capacity(chosen, is_plateau=True)
        climbing = [name for name in rising if name in growing or STEP * waits_s[name] <= BACKLOG_S]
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


def _pairs(
    variants: Sequence[str], level: int, rounds: int, measure: Measure
) -> dict[str, list[tuple[float, float]]]:
    """Measure throughput at concurrency `level` and the next step, dropping variants that fail."""
    found: dict[str, list[tuple[float, float]]] = {name: [] for name in variants}
    for number in range(rounds):
        # The second of a pair finds warm caches, which would pass for a gain.
        first, second = (level * STEP, level) if number % 2 else (level, level * STEP)
        for name in list(found):
            if (early := measure(name, first)) and (late := measure(name, second)):
                found[name].append((early, late) if first == level else (late, early))
            else:
                del found[name]
    return found
