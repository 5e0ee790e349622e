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


@dataclass(frozen=True, slots=True)
class _Step:
    """What raising the concurrency by one step did to each variant that did not fail."""

    gains: dict[str, list[float]]
    """By variant, each round's ratio of the throughput after the step to that before it."""
    waits_s: dict[str, float]
    """By variant, how long a message takes at the higher concurrency."""

    def is_growing(self, variant: str) -> bool:
        """Whether a variant gained so much in every round that it alone justifies the step."""
        return min(self.gains[variant]) >= OWN_GROWTH_MIN

    def is_declining(self, variant: str) -> bool:
        """Whether a variant lost throughput in every round, and so has passed its peak."""
        return max(self.gains[variant]) < DECLINE

    def can_climb(self, variant: str) -> bool:
        """Whether a variant may try the next step: it still grows, or would build no backlog."""
        if self.is_declining(variant):
            return False
        return self.is_growing(variant) or STEP * self.waits_s[variant] <= BACKLOG_S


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
        step = _summarise_step(pairs, higher)
        is_worth_keeping, is_worth_continuing = _judge_step(step, latency_s)
        if is_worth_keeping:
            for name in pairs:
                if not step.is_declining(name):
                    chosen[name] = higher
        if not is_worth_continuing:
            return Capacity(chosen, is_plateau=True)
        climbing = [name for name in pairs if step.can_climb(name)]
        level = higher
    return Capacity(chosen, is_plateau=not climbing)


def _summarise_step(pairs: dict[str, list[tuple[float, float]]], higher: int) -> _Step:
    """Derive gains and waits from each variant's throughputs before and after a step."""
    gains = {}
    waits_s = {}
    for name, throughputs in pairs.items():
        gains[name] = [after / before for before, after in throughputs]
        _, latest_throughput = throughputs[-1]
        waits_s[name] = higher / latest_throughput  # Little's law
    return _Step(gains, waits_s)


def _judge_step(step: _Step, latency_s: float) -> tuple[bool, bool]:
    """Return whether a step gained enough to be kept, and whether enough to try another."""
    if any(step.is_growing(name) for name in step.gains):
        return True, True
    is_queueing = min(step.waits_s.values()) > QUEUEING * latency_s
    joint_gain = _gain(list(chain.from_iterable(step.gains.values())), is_cautious=is_queueing)
    if is_queueing:
        # If messages mostly wait in queues, require a larger gain: a small one is noise, and a
        # longer queue slows every later measurement.
        return joint_gain >= GROWTH_MIN, joint_gain >= OWN_GROWTH_MIN
    return joint_gain >= GAIN_MIN, joint_gain >= GROWTH_MIN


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
