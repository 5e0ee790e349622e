"""The search for the number of messages in flight at which throughput stops growing."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cache
from itertools import chain
from statistics import median

__all__ = ["BACKLOG_S", "Capacity", "Measure", "search"]

STEP = 4
"""Each step multiplies by this, so that a real gain stands out from the noise of a few windows."""
GROWTH_MIN, OWN_GROWTH_MIN, DECLINE = 1.1, 1.3, 0.95
"""A step's gain that counts, for all variants together and for a single one; and a loss."""
QUEUEING = 20
BACKLOG_S = 0.5
"""Work that may wait at a server. More would only end in timeouts."""

Measure = Callable[[str, int], float | None]
"""Messages a second of a variant with so many in flight; None if the window failed."""


@dataclass(frozen=True, slots=True)
class Capacity:
    """Messages in flight by variant, and whether more of them gained nothing."""

    in_flight: dict[str, int]
    is_plateau: bool


def search(
    variants: Sequence[str], levels: range, latency_s: float, rounds: int, measure: Measure
) -> Capacity:
    """Raise the concurrency of all variants together, while that gains throughput.

    They get the same concurrency, so that they do the same work. Only a variant that fails, or that
    has stopped growing and would build up a backlog, stays behind. Each step is judged by `rounds`
    pairs of windows, one at each level; with one round the lower level is not measured again.
    `levels` has the bounds, and `latency_s` is that of a single message.
    """
    chosen, climbing, level = dict.fromkeys(variants, levels.start), list(variants), levels.start
    measure = cache(measure) if rounds == 1 else measure
    while climbing and (higher := level * STEP) in levels:
        if not (pairs := _pairs(climbing, level, rounds, measure)):
            return Capacity(chosen, is_plateau=False)
        gains = {name: [high / low for low, high in own] for name, own in pairs.items()}
        # A single slow window must neither end the search nor prolong it.
        together = median(chain.from_iterable(gains.values()))
        growing = [name for name, own in gains.items() if min(own) >= OWN_GROWTH_MIN]
        waits_s = {name: higher / own[-1][1] for name, own in pairs.items()}
        # Where messages mostly wait in queues, a small gain is noise and would slow every window.
        is_queueing = min(waits_s.values()) > QUEUEING * latency_s
        keep, go_on = (GROWTH_MIN, OWN_GROWTH_MIN) if is_queueing else (DECLINE, GROWTH_MIN)
        if growing or together >= keep:
            chosen |= dict.fromkeys(gains, higher)
        if not growing and together < go_on:
            return Capacity(chosen, is_plateau=True)
        climbing = [name for name in pairs if name in growing or STEP * waits_s[name] <= BACKLOG_S]
        level = higher
    return Capacity(chosen, is_plateau=not climbing)


def _pairs(
    variants: Sequence[str], level: int, rounds: int, measure: Measure
) -> dict[str, list[tuple[float, float]]]:
    """The rates at a level and at the next, of each variant none of whose windows failed."""
    found: dict[str, list[tuple[float, float]]] = {name: [] for name in variants}
    for _ in range(rounds):
        for name in list(found):
            if (low := measure(name, level)) and (high := measure(name, level * STEP)):
                found[name].append((low, high))
            else:
                del found[name]
    return found
