"""Chooses which variants get sustained load next, and at which rate.

Sustained load shows the pauses that short windows hide, but takes too long to give to all variants.
They run the same handler, so the most promising one stands for the others. There are two
exceptions: each endpoint of `--target` needs its own load, and in a cluster a variant that encrypts
only the first hop gets one after the choice for every hop has failed.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence

from ztransport_bench.stats import terms
from ztransport_bench.stats.missed_messages import LATE_SHARE
from ztransport_bench.stats.sweep import Sweep
from ztransport_bench.verdict import capacity_rules, choice_rules
from ztransport_bench.verdict.choice_rules import Choice
from ztransport_bench.verdict.rate_rules import Point
from ztransport_bench.verdict.rate_trials import Trial, Trials

SUSTAINED_LOADS_MAX = 3
"""The most sustained loads of one variant: after one fails, a lower rate gets the next."""
CAPACITY_SHARE_MIN = 0.6
CAPACITY_SHARE_MAX = 0.85
"""After a staircase, sustained load starts at the lower end of the capacity's interval, but within
these shares of the capacity. Each failure halves it.
"""


def due_at_rate(sweep: Sweep, points: Mapping[str, Point], noisy: Collection[str]) -> list[str]:
    """List the variants that still need sustained load at the rate of these `points`.

    The `noisy` ones failed their short windows, but perhaps by chance.
    """
    candidates = sweep.candidates(list(points))
    working = [name for name in candidates if points[name].fault not in terms.BROKEN]
    if sweep.has_targets:
        return [name for name in working if not points[name].sustained]

    # One load is enough, unless it was that of the choice for every hop, and has failed.
    loaded = [name for name in candidates if points[name].sustained]
    for name in loaded:
        if sweep.has_plaintext_inside(name) or points[name].judged(sweep.budget_s) != terms.MISSES:
            return []
    if loaded:
        working = [name for name in working if sweep.has_plaintext_inside(name)]

    promising = _most_promising(sweep, [points[name] for name in working], noisy)
    if not promising and not loaded:  # The first load is due even if no variant keeps up.
        promising = working
    best = choice_rules.favourite(sweep, promising)
    return [best] if best else []


def _most_promising(sweep: Sweep, points: Sequence[Point], noisy: Collection[str]) -> list[str]:
    """Return the variants that may meet the budget, or else those that missed only its p99."""
    hopeful = [
        point.variant
        for point in points
        if point.variant in noisy or point.judged(sweep.budget_s) != terms.MISSES
    ]
    if hopeful:
        return hopeful
    return [point.variant for point in points if not point.fault]


def needed_for_capacity(
    sweep: Sweep, trials: Mapping[str, Trials], candidates: Sequence[str], choice: Choice
) -> list[str]:
    """List the variants whose sustained load an answer about capacity needs, measured or not."""
    if sweep.has_targets:
        needed = list(candidates)
    else:
        if not choice.best:  # No short window passed, but sustained load may still find a rate.
            choice = choice_rules.choose(sweep, candidates)
        needed = [choice.best[0]] if choice.best else []
    if fallback := _find_fallback(sweep, trials, needed):
        needed.append(fallback)
    return needed


def _find_fallback(sweep: Sweep, trials: Mapping[str, Trials], chosen: Sequence[str]) -> str | None:
    """Return the proxy that gets sustained load once the choice for every hop has failed."""
    for name in chosen:
        if trials[name].sustained_rate or sweep.has_plaintext_inside(name):
            return None

    # In a record of an earlier release, a proxy may have had the load in place of that choice.
    first_hop = [
        name for name in sweep.candidates(list(trials)) if sweep.has_plaintext_inside(name)
    ]
    for name in first_hop:
        if trials[name].sustained:
            return name

    # The choice has not failed while it has a lower rate to try, or if its load left a doubt.
    for name in chosen:
        if choose_rate(trials[name]) or trials[name].doubt:
            return None

    # The proxies are compared only with each other: one that lost by its capacity still works.
    failed = capacity_rules.ruled_out(sweep, {name: trials[name] for name in first_hop})
    return choice_rules.favourite(sweep, [name for name in first_hop if name not in failed])


def due_for_capacity(trials: Mapping[str, Trials], names: Sequence[str]) -> list[tuple[str, float]]:
    """List the next load of each variant that lacks one. All get a first before any gets two."""
    rates = {}
    for name in sorted(names, key=lambda name: len(trials[name].sustained)):
        if rate := choose_rate(trials[name]):
            rates[name] = rate
    return list(rates.items())


def choose_rate(trials: Trials) -> float | None:
    """Return the rate of a variant's next sustained load; None if it needs or can have none."""
    if trials.sustained_rate or trials.first_failure.cause in terms.BROKEN:
        return None
    if len(trials.sustained) >= SUSTAINED_LOADS_MAX:
        return None
    if any(map(_rejects_everything, trials.sustained)):
        return None
    if trials.doubt == terms.Reason(terms.FEW_SAMPLES):  # A lower rate would have even fewer.
        return None

    lowest_failed_rate = min((load.rate for load in trials.sustained), default=math.inf)
    if capacity := trials.searched:
        if trials.sustained:
            rate = lowest_failed_rate / 2
        else:
            rate = max(CAPACITY_SHARE_MIN * capacity.median, capacity.low)
            rate = min(CAPACITY_SHARE_MAX * capacity.median, rate)
        return float(f"{rate:.2g}")  # Users plan with this rate, so it has two significant digits.

    # With a list of rates, take the highest that passed in short windows, or else the lowest.
    lower_trials = [trial for trial in trials.short if trial.rate < lowest_failed_rate]
    if not lower_trials:
        return None
    passed_rates = [trial.rate for trial in lower_trials if not trial.failure]
    return max(passed_rates, default=lower_trials[0].rate)


def _rejects_everything(load: Trial) -> bool:
    """Whether nearly all replies were rejections. Unlike shedding, no lower rate mends that."""
    if not load.rejection or load.tail.shed:
        return False
    return load.tail.rejected >= (1 - LATE_SHARE) * load.tail.count
