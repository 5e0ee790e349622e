"""Finds each variant's capacity, from a staircase or from a list of rates, and compares them.

Short windows rank the variants, because all of them take that test. Sustained load is a harder one,
which only the recommended variant takes, so it changes no capacity.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from ztransport_bench._public import public
from ztransport_bench.stats import intervals, staircase_steps, terms
from ztransport_bench.stats.sweep import Sweep
from ztransport_bench.stats.terms import Reason
from ztransport_bench.verdict.rate_trials import Trials


@public
@dataclass(frozen=True, slots=True)
class Capacity:
    """The rate up to which a variant meets the p99 budget in short windows.

    Use the capacity to compare variants. It does not promise a p99 under sustained load.

    `rate` is the capacity in messages per second, or None if the variant did not meet the budget at
    any of the rates that the run tried. `share` is the variant's capacity divided by the capacity
    of plaintext, or of the first target.

    `share_low` and `share_high` are the bounds of the share. With `--rate auto`, they are the 95 %
    confidence interval. With a list of rates, a true capacity may lie anywhere between the highest
    rate that met the budget and the next higher rate in the list. The bounds are then the lowest
    and the highest share that those ranges allow. If the run cannot give a share or a bound, that
    field is None.

    If you measure with `--rate auto`, and later evaluate the run with a different `--p99`, `rate`
    is only a lower bound of the capacity, and `share` is None.
    """

    rate: float | None
    share: float | None = None
    share_low: float | None = None
    share_high: float | None = None


def judge_capacities(sweep: Sweep, trials: Mapping[str, Trials]) -> dict[str, Capacity]:
    """Return the capacity within the sweep's budget of each variant that was tested for one."""
    tested = [name for name in trials if trials[name].steps]
    if not tested:  # The run has a list of rates instead of a staircase.
        tested = [name for name in trials if trials[name].short]
    baseline = trials.get(sweep.baseline)
    return {name: _judge_capacity(sweep, trials[name], baseline) for name in tested}


def _judge_capacity(sweep: Sweep, trials: Trials, baseline: Trials | None) -> Capacity:
    rate = _capacity_rate(sweep, trials)
    if not rate:
        return Capacity(None)
    followed_another_budget = bool(sweep.steps) and not sweep.is_searched
    if baseline is None or followed_another_budget:
        return Capacity(rate)
    if trials is baseline:
        return Capacity(rate, 1.0, 1.0, 1.0)

    if share := staircase_steps.capacity_ratio(trials.steps, baseline.steps):
        if share.generations > 1:
            return Capacity(rate, share.median, share.low, share.high)
        return Capacity(rate, share.median)
    if sweep.steps or not baseline.passed_rate:
        return Capacity(rate)

    # With a list of rates, each true capacity lies between a rate that passed and the next one.
    share_low = rate / baseline.failed.rate if baseline.failed else None
    share_high = trials.failed.rate / baseline.passed_rate if trials.failed else None
    return Capacity(rate, rate / baseline.passed_rate, share_low, share_high)


def _capacity_rate(sweep: Sweep, trials: Trials) -> float:
    """Return a variant's capacity within the sweep's budget, or 0 if it has none."""
    if not sweep.steps:
        return trials.passed_rate
    searched_rate = trials.searched.median if trials.searched else 0.0
    if sweep.is_searched:
        return searched_rate
    # The staircase followed another budget. Its result is a lower bound for a looser budget, and an
    # upper bound for a tighter one.
    if sweep.is_looser:
        return max(searched_rate, trials.passed_rate)
    return min(searched_rate, trials.passed_rate)


def compare_with_baseline(
    sweep: Sweep, trials: Mapping[str, Trials], capacities: Mapping[str, Capacity]
) -> dict[str, str]:
    """Return the finding for each staircase against the baseline's. Less capacity is dearer."""
    baseline = trials.get(sweep.baseline)
    if baseline is None or not sweep.is_searched:
        return {}
    findings = {}
    for name, capacity in capacities.items():
        if not capacity.share or name == sweep.baseline:
            continue
        if ratio := staircase_steps.capacity_ratio(trials[name].steps, baseline.steps):
            findings[name] = intervals.cost(intervals.finding(ratio), 1 / ratio.median)
        else:
            findings[name] = intervals.INCONCLUSIVE
    return findings


def ruled_out(sweep: Sweep, candidates: Mapping[str, Trials]) -> dict[str, Reason]:
    """Return the candidates that do not work, or that clearly carry less than another.

    A variant or target that leaves a hop in plaintext rules out none that does not.
    """
    reasons = {}
    working = {}
    for name, trials in candidates.items():
        if reason := _why_unusable(sweep, trials):
            reasons[name] = reason
        else:
            working[name] = trials

    for name, trials in working.items():
        rivals = [rival for rival in working if rival not in sweep.plaintext_baselines]
        if not sweep.has_plaintext_inside(name):
            rivals = [rival for rival in rivals if not sweep.has_plaintext_inside(rival)]
        if any(_carries_less(sweep, trials, working[rival]) for rival in rivals):
            reasons[name] = Reason(terms.LESS_CAPACITY)
    return reasons


def _why_unusable(sweep: Sweep, trials: Trials) -> Reason | None:
    """Return why a variant carries no load at all; None if it carries some."""
    failure = trials.first_failure
    # A staircase counts a rejection as a reply, and tolerates a rare failure. So it can find a
    # capacity for a variant that does not work.
    if sweep.steps and failure.cause in (*terms.BROKEN, terms.REJECTS):
        return failure
    if not _capacity_rate(sweep, trials):
        return failure
    return trials.rejection


def _carries_less(sweep: Sweep, trials: Trials, rival: Trials) -> bool:
    """Whether the most that a variant may carry is below the least that its rival does."""
    if sweep.is_searched:
        ratio = staircase_steps.capacity_ratio(trials.steps, rival.steps)
        return ratio is not None and ratio.has_verdict and ratio.high < 1 - intervals.TIE_SHARE
    possible_rates = [trial.rate for trial in trials.short if trial.doubt or not trial.failure]
    at_most = max([_capacity_rate(sweep, trials), *possible_rates])
    rival_at_least = min(rival.passed_rate, _capacity_rate(sweep, rival))
    return at_most < rival_at_least


def failed_by_noise(
    failed: Mapping[str, Reason], trials: Mapping[str, Trials]
) -> dict[str, Reason]:
    """Return the variants that passed no rate, although another run may pass their lowest."""
    doubts = {}
    for name, reason in failed.items():
        if not trials[name].short:
            continue
        lowest = trials[name].short[0]
        if lowest.doubt and lowest.failure == reason:
            doubts[name] = lowest.doubt
    return doubts
