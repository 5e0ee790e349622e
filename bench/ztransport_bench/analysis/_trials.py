"""Judges each rate that a variant was offered: in short windows, and under sustained load.

Only a missed rate, failures or latency fail a trial. A full core does not, because servers batch
more as the load grows. The p99 is that of all requests, and one that is shed counts as late.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

from ztransport_bench.analysis import _reasons, _staircase, intervals
from ztransport_bench.analysis._reasons import FAILED, OVERLOADED, Reason
from ztransport_bench.analysis._tails import LATE_SHARE, Tail
from ztransport_bench.analysis.statistics import Costs, Scene, Summary
from ztransport_bench.analysis.sweep import Sweep


@dataclass(frozen=True, slots=True)
class Trial:
    """One variant at one rate: why it failed, and why another run may judge it otherwise."""

    rate: float
    costs: Costs
    tail: Tail
    failure: Reason | None
    doubt: Reason | None = None

    @property
    def rejection(self) -> Reason | None:
        """The rejections, if there was hardly any other reply."""
        return only_rejections(self.tail._rejected, self.tail.count)

    @property
    def fault(self) -> Reason | None:
        """The failure, unless it is only the p99."""
        return self.failure if self.failure and self.failure.cause != _reasons.P99 else None


@dataclass(frozen=True, slots=True)
class Trials:
    """All that a run shows about one variant within one budget. The trials ascend by rate."""

    short: list[Trial]
    passed_rate: float
    """The highest rate that passed in short windows, or 0."""
    failed: Trial | None
    """The next higher trial."""
    noisy: Trial | None
    """The trial that shows that noise decided that limit."""
    sustained: list[Trial]
    sustained_rate: float | None
    """The rate to plan with: the highest that passed sustained load, with no failure below it."""
    refutation: Reason | None
    """The failure of sustained load that short windows hid. They then prove no lower rate."""
    steps: list[_staircase.Step]
    searched: intervals.Estimate | None
    """The capacity that the staircase found, within the budget that it followed."""
    limited_by: str | None

    @property
    def rejection(self) -> Reason | None:
        """The rejections, if they were all of the lowest sustained load, or else of every rate."""
        reasons = [trial.rejection for trial in self.sustained[:1] or self.short]
        return reasons[0] if reasons and all(reasons) else None

    @property
    def first_failure(self) -> Reason:
        """The reason to give if the variant has no capacity."""
        return (self.short[0].failure if self.short else None) or Reason(_reasons.NO_RATE)


def of(summary: Summary, sweep: Sweep, variant: str) -> Trials:
    """Judge a variant's windows within the sweep's budget."""
    short, sustained = [], []
    for scene in sorted([*sweep.rates, *sweep._checks], key=lambda scene: scene.rate or 0):
        if not (scene.rate and (costs := scene.of(variant)) and costs.overall):
            continue
        broken = Reason(FAILED) if has_failed(summary, variant, scene.rate) else None
        rejects = rejects_more(scene, variant)
        if scene not in sweep._checks:
            failure = broken or _overload(costs) or rejects or _lateness(sweep, costs.overall)
            doubt = _doubt(costs, costs.overall, failure, sweep.budget_s)
            short.append(Trial(scene.rate, costs, costs.overall, failure, doubt))
        if tail := costs.unbroken:
            failure = broken or rejects or _loss(tail) or _lateness(sweep, tail)
            if not failure or failure.cause == _reasons.P99:
                failure = only_rejections(tail._rejected, tail.count) or failure
            proves_nothing = sweep.budget_s and tail._is_too_short and not failure
            doubt = Reason(_reasons.CUT_SHORT) if proves_nothing else None
            sustained.append(Trial(scene.rate, costs, tail, failure, doubt))
    steps = [step for step in sweep._steps if step.variant == variant]
    search = steps, _staircase.rate(steps), _staircase.limited_by(steps)
    refutation = _refutation(sweep, short, sustained[0]) if sustained else None
    return Trials(short, *_limit(short), sustained, _planned_rate(sustained), refutation, *search)


def _limit(short: Sequence[Trial]) -> tuple[float, Trial | None, Trial | None]:
    passed = max((trial.rate for trial in short if not trial.failure), default=0.0)
    failed = next((trial for trial in short if trial.rate > passed), None)
    noisy = [trial for trial in reversed(short) if trial.failure and trial.rate < passed]
    noisy += [trial for trial in short if trial.doubt and (trial is failed or trial.rate == passed)]
    return passed, failed, next(iter(noisy), None)


def _planned_rate(sustained: Sequence[Trial]) -> float | None:
    passed = None
    for load in sustained:
        if load.failure or load.doubt:
            break
        passed = load.rate
    return passed


def _refutation(sweep: Sweep, short: Sequence[Trial], lowest: Trial) -> Reason | None:
    if sweep._steps:
        is_hidden = bool(lowest.fault) or _exceeds(lowest.tail.p99_us, sweep._searched_s)
    else:
        is_hidden = any(trial.rate == lowest.rate and not trial.failure for trial in short)
    return lowest.failure if is_hidden or lowest.rejection else None


def has_failed(summary: Summary, variant: str, rate: float) -> bool:
    """Whether a variant lost messages in any workload, other than at rates above `rate`."""
    return any(
        costs.failed or not costs.completed or (costs.unfinished and scene.rate is None)
        for scene in summary.scenes
        if (scene.rate or 0) <= rate and (costs := scene.of(variant))
    )


def rejects_more(scene: Scene | None, variant: str) -> Reason | None:
    """Return a variant's rejections if another variant serves clearly more of the same load.

    Rejections count as replies, so a proxy that sheds load would otherwise look fast.
    """
    if scene is None or (costs := scene.of(variant)) is None:
        return None
    # Two shares of n messages differ by 2 / sqrt(n) in under 1 % of all samples.
    margin = intervals.TIE_SHARE + 2 / math.sqrt(max(1, costs.offered))
    for rival in scene.costs:
        is_working = rival.completed and not (rival.failed or rival.unfinished)
        if is_working and costs._rejected_share > rival._rejected_share + margin:
            return Reason(_reasons.REJECTS, (costs._rejected_share,))
    return None


def only_rejections(rejected: int, replies: int) -> Reason | None:
    """Return the rejections if they are so many that even the p99 can be that of a rejection."""
    share = rejected / max(1, replies)
    return Reason(_reasons.REJECTS, (share,)) if share >= 1 - LATE_SHARE else None


def _overload(costs: Costs) -> Reason | None:
    if not costs._is_behind:
        return None
    is_generator = costs.generator_is_saturated and not costs.server_is_saturated
    return Reason(_reasons.GENERATOR_BEHIND if is_generator else OVERLOADED)


def _loss(sustained: Tail) -> Reason | None:
    if sustained.is_overloaded:
        return Reason(OVERLOADED)
    return Reason(FAILED) if sustained.lost or not sustained.count else None


def _lateness(sweep: Sweep, tail: Tail) -> Reason | None:
    if tail.shed > LATE_SHARE * tail.count and (sweep.budget_s or sweep._asks_capacity):
        return Reason(_reasons.SHEDS, (tail.shed / max(tail.count + tail.lost, tail.shed),))
    if tail.p99_us and _exceeds(tail.p99_us, sweep.budget_s):
        return Reason(_reasons.P99, (tail.p99_us,))
    return None


def _exceeds(us: float | None, budget_s: float | None) -> bool:
    return us is not None and budget_s is not None and us > 1e6 * budget_s


def _doubt(
    costs: Costs, tail: Tail, failure: Reason | None, budget_s: float | None
) -> Reason | None:
    if failure and failure.cause != _reasons.P99:
        is_rare = tail.is_overloaded and not (costs._is_mostly_late or costs.failed)
        return Reason(_reasons.MOSTLY_KEPT_UP) if is_rare else None
    if budget_s is None:
        return None
    if (p99 := tail.p99_interval) is None or not p99.has_verdict:
        return Reason(_reasons.FEW_BLOCKS if p99 else _reasons.FEW_SAMPLES)
    if p99.low <= 1e6 * budget_s < p99.high:
        return Reason(_reasons.P99_SPAN, (p99.low, p99.high))
    fails_undisturbed = costs.valid and _exceeds(costs.response_us[0.99], budget_s)
    return Reason(_reasons.DISTURBED) if failure and not fails_undisturbed else None
