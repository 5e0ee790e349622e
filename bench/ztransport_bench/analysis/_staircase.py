"""Judges the windows of the search for capacity, and estimates each variant's from them.

Every variant takes the same test: a short window passes if the variant keeps up, and at most 1 % of
its requests are late, lost or shed. `run/_search.py` moves each variant's rate so that `PASSING`
of its windows pass, so the mean of its rates estimates that point. No window is left out.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace

from ztransport_bench.analysis import _reasons, _tails, histograms, intervals, metrics, validity
from ztransport_bench.analysis.intervals import Estimate, Round
from ztransport_bench.analysis.record import Record

PASSING = 0.75
WIDENING = 1.25
"""A block starts at the rate where the last one ended, so blocks are not quite independent. In
simulations, an interval covers 95 % of the runs only if it is widened by this factor.
"""


@dataclass(frozen=True, slots=True)
class Step:
    """One window of the search, and the cause of its failure, if any."""

    workload: str
    variant: str
    round: Round
    rate: float
    failure: str | None


def is_step(window: Record) -> bool:
    """Whether a window belongs to the search."""
    return bool(window.get("staircase"))


def budget_of(manifest: Record) -> float | None:
    """Return the budget that the search followed. A report may later be given another."""
    budget_s: float | None = manifest["scenario"].get("staircase_budget_s")
    return budget_s


def step(window: Record, manifest: Record) -> Step:
    """Judge a window."""
    place = window["workload"], window["variant"], metrics.round_of(window)
    return Step(*place, window["rate_asked"], _failure(window, manifest))


def _failure(window: Record, manifest: Record) -> str | None:
    outcomes, times = metrics.outcomes([window]), histograms.decoded(window, "response")
    spare = math.floor(_tails.LATE_SHARE * outcomes["offered"]) - outcomes["failed"]
    if times is None or spare < 0:
        return _reasons.FAILED
    if (spare := spare - _tails.shed(window)) < 0:
        return _reasons.SHEDS
    budget_s = budget_of(manifest) or math.inf
    is_late = times.value_at(max(0, 1 - (spare + 0.5) / times.count)) > 1e9 * budget_s
    is_behind = metrics.is_overloaded([window], manifest)
    if (is_late or is_behind) and _is_generator_bound(window):
        return _reasons.GENERATOR_BEHIND
    return _reasons.OVERLOADED if is_behind else _reasons.P99 if is_late else None


def _is_generator_bound(window: Record) -> bool:
    client, server = (window.get(f"{side}_busy_share") or 0 for side in ("client", "server"))
    return bool(server < validity.SATURATED_SHARE <= client)


def _rates(steps: Sequence[Step]) -> dict[Round, float]:
    """Return a variant's rates; none if they never stopped falling, and so show no limit."""
    passed = sum(one.failure is None for one in steps)
    has_settled = passed and 2 * (passed + 1) >= len(steps)
    return {one.round: one.rate for one in steps} if has_settled else {}


def rate(steps: Sequence[Step]) -> Estimate | None:
    """Estimate the rate at which `PASSING` of a variant's windows pass; None if there is none."""
    return _widened(intervals.level(_rates(steps)))


def ratio(over: Sequence[Step], base: Sequence[Step]) -> Estimate | None:
    """Compare two variants round by round, which cancels most of the machine's drift."""
    return _widened(intervals.ratio(_rates(over), _rates(base)))


def _widened(found: Estimate | None) -> Estimate | None:
    if found is None:
        return None
    low, high = (found.median * (end / found.median) ** WIDENING for end in (found.low, found.high))
    return replace(found, low=low, high=high)


def limited_by(steps: Sequence[Step]) -> str | None:
    """Return the most frequent cause of a variant's failures; None if no window failed."""
    causes = Counter(one.failure for one in steps if one.failure)
    return max(causes, key=causes.__getitem__, default=None)
