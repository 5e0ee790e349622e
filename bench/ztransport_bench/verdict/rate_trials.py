"""Judges each rate that a variant was offered: in short windows, and under sustained load.

A `Trial` is one variant at one rate under one of those two loads, and `Trials` holds all trials of
a variant. The rules of the decision read these, and not the windows.

A trial can have a failure and a doubt. A failure is what went wrong: a crash, lost messages, a
missed rate, too many rejections, or a p99 over the budget. A full core is no failure, because
servers batch more as the load grows. The p99 is that of all requests, and one that is shed counts
as late. A doubt says why another run may judge otherwise, such as a stall of the machine.

Short windows rank the variants, but they restart the server and so hide its rare pauses. Only
sustained load gives a rate to plan with. Its trial also counts the short windows at its rate, so
that it erases no fault of theirs.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from ztransport_bench.plan.variants import CONTROLS
from ztransport_bench.plan.workloads import CONFIRMING_MESSAGES
from ztransport_bench.record.validity import SATURATED_SHARE
from ztransport_bench.stats import intervals, missed_messages, staircase_steps, terms
from ztransport_bench.stats.missed_messages import LATE_SHARE, Count, Windows
from ztransport_bench.stats.statistics import Costs, Scene, Summary
from ztransport_bench.stats.sweep import Sweep
from ztransport_bench.stats.tails import Tail
from ztransport_bench.stats.terms import FAILED, OVERLOADED, Reason
from ztransport_bench.verdict import crash_log


@dataclass(frozen=True, slots=True)
class Trial:
    """One variant at one rate: why it failed, and why another run may judge it otherwise."""

    rate: float
    costs: Costs
    tail: Tail
    failure: Reason | None
    doubt: Reason | None = None
    rejection: Reason | None = None
    """The rejections, if there were too many."""

    @property
    def is_stalled(self) -> bool:
        """Whether only the machine's stalls or other programs kept the rate from passing."""
        return self.doubt == Reason(terms.STALLED)

    @property
    def fault(self) -> Reason | None:
        """The failure, unless it is only the p99."""
        if self.failure and self.failure.cause == terms.P99:
            return None
        return self.failure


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
    steps: list[staircase_steps.Step]
    searched: intervals.Estimate | None
    """The capacity that the staircase found, within the budget that it followed."""
    limited_by: str | None
    """The most frequent cause of the staircase's failures."""

    @property
    def rejection(self) -> Reason | None:
        """The rejections, if they were too many at the lowest sustained load, or at every rate."""
        if self.sustained:
            return self.sustained[0].rejection
        if self.short and all(trial.rejection for trial in self.short):
            return self.short[0].rejection
        return None

    @property
    def first_failure(self) -> Reason:
        """The reason to give if the variant has no capacity."""
        if self.short and self.short[0].failure:
            return self.short[0].failure
        return Reason(terms.NO_RATE)

    @property
    def doubt(self) -> Reason | None:
        """Why the lowest sustained load has neither passed nor failed, such as a stall."""
        return self.sustained[0].doubt if self.sustained else None


def judge_variants(summary: Summary, sweep: Sweep) -> dict[str, Trials]:
    """Judge the windows of each variant but the controls, within the sweep's budget."""
    names = dict.fromkeys([*sweep.variants, *(step.variant for step in sweep.steps)])
    return {name: _judge_variant(summary, sweep, name) for name in names if name not in CONTROLS}


def _judge_variant(summary: Summary, sweep: Sweep, variant: str) -> Trials:
    short = []
    sustained = []
    for scene in sorted([*sweep.rates, *sweep.sustained_loads], key=lambda scene: scene.rate or 0):
        costs = scene.of(variant)
        if not (scene.rate and costs and costs.overall):
            continue
        broken = breakage(summary, variant, scene.rate)
        excess_rejections = rejects_more(scene, variant)
        short_tail = None
        if scene not in sweep.sustained_loads:  # Those have no short windows at their rate.
            short_tail = costs.overall
            failure = broken or _short_overload(costs) or excess_rejections
            short.append(_judge_short(sweep, Trial(scene.rate, costs, short_tail, failure)))
        if costs.sustained:
            trial = Trial(scene.rate, costs, costs.sustained, broken or excess_rejections)
            sustained.append(_judge_sustained(sweep, trial, short_tail))

    passed_rate = max((trial.rate for trial in short if not trial.failure), default=0.0)
    higher_trials = [trial for trial in short if trial.rate > passed_rate]
    failed = higher_trials[0] if higher_trials else None
    steps = [step for step in sweep.steps if step.variant == variant]
    return Trials(
        short=short,
        passed_rate=passed_rate,
        failed=failed,
        noisy=_find_noisy_trial(short, passed_rate, failed),
        sustained=sustained,
        sustained_rate=_rate_to_plan_with(sustained),
        refutation=_find_refutation(sweep, short, sustained[0]) if sustained else None,
        steps=steps,
        searched=staircase_steps.estimate_capacity(steps),
        limited_by=staircase_steps.limited_by(steps),
    )


# Short windows


def _judge_short(sweep: Sweep, trial: Trial) -> Trial:
    """Complete the trial of short windows. A failure that it has outweighs their latency."""
    tail = trial.tail
    rejection = too_many_rejections(sweep, tail.rejected, tail.count)
    failure = trial.failure
    if not failure and sweep.rejected_max is not None:  # Only the user's limit fails these windows.
        failure = rejection
    if not failure:
        failure = _lateness(sweep, tail)
    failure = _blame_client(sweep, tail, failure)

    doubt = _short_doubt(trial.costs, tail, failure, sweep.budget_s)
    if failure and _is_due_to_starvation(failure, Windows(), tail.windows, sweep.budget_s):
        doubt = Reason(terms.STALLED)
    return replace(trial, failure=failure, doubt=doubt, rejection=rejection)


def _short_overload(costs: Costs) -> Reason | None:
    """Return which side fell behind the rate in short windows, if any did."""
    if not costs.is_behind:
        return None
    if costs.generator_is_saturated and not costs.server_is_saturated:
        return Reason(terms.GENERATOR_BEHIND)
    return Reason(OVERLOADED)


def _short_doubt(
    costs: Costs, tail: Tail, failure: Reason | None, budget_s: float | None
) -> Reason | None:
    """Return why another run may judge these short windows otherwise."""
    if failure and failure.cause != terms.P99:
        is_rare_overload = tail.is_overloaded and not (costs.is_mostly_late or costs.failed)
        return Reason(terms.MOSTLY_KEPT_UP) if is_rare_overload else None
    if budget_s is None:
        return None

    p99 = tail.p99_interval
    if p99 is None:
        return Reason(terms.FEW_SAMPLES)
    if not p99.has_verdict:
        return Reason(terms.FEW_BLOCKS)
    if p99.low <= 1e6 * budget_s < p99.high:
        return Reason(terms.P99_SPAN, (p99.low, p99.high))

    # The tail has all windows, but `costs` leaves out those that other programs disturbed.
    fails_undisturbed = costs.valid and _exceeds(costs.response_us[0.99], budget_s)
    if failure and not fails_undisturbed:
        return Reason(terms.DISTURBED)
    return None


def _find_noisy_trial(
    short: Sequence[Trial], passed_rate: float, failed: Trial | None
) -> Trial | None:
    """Return a failure below the rate that passed, or else a doubt on either side of that limit."""
    for trial in reversed(short):
        if trial.failure and trial.rate < passed_rate:
            return trial
    for trial in short:
        if trial.doubt and (trial is failed or trial.rate == passed_rate):
            return trial
    return None


# Sustained load


def _judge_sustained(sweep: Sweep, trial: Trial, short_tail: Tail | None) -> Trial:
    """Complete the trial of a sustained load, by all messages at its rate."""
    tail = trial.tail
    rejection = too_many_rejections(sweep, tail.rejected, tail.count)
    if short_tail and not rejection:
        rejected = short_tail.rejected + tail.rejected
        rejection = too_many_rejections(sweep, rejected, short_tail.count + tail.count)
    short_windows = short_tail.windows if short_tail else Windows()
    counts = missed_messages.count_at_rate(short_windows, tail.windows, sweep.budget_s)

    failure = trial.failure or _loss(tail) or _lateness(sweep, tail) or _too_many_misses(counts)
    failure = _blame_client(sweep, tail, failure)
    if rejection and (not failure or failure.cause in (terms.P99, terms.MISSED)):
        failure = rejection

    is_machines_fault = failure is not None and (
        _is_due_to_stalls(failure, counts)
        or _is_due_to_starvation(failure, short_windows, tail.windows, sweep.budget_s)
    )
    doubt = None
    if is_machines_fault and rejection:  # The machine does not excuse rejections.
        failure = rejection
    elif is_machines_fault:
        failure = None
        doubt = Reason(terms.STALLED)
    elif not failure and sweep.budget_s:
        doubt = _too_little_load(sweep, tail)
    return replace(trial, failure=failure, doubt=doubt, rejection=rejection)


def _too_little_load(sweep: Sweep, sustained: Tail) -> Reason | None:
    """Return why a sustained load that met its budget does not confirm it."""
    if sustained.is_too_short:
        return Reason(terms.CUT_SHORT)
    # A staircase that followed this budget has tested it with many more messages, at higher rates.
    if sustained.count + sustained.lost < CONFIRMING_MESSAGES and not sweep.is_searched:
        return Reason(terms.FEW_SAMPLES)
    return None


def _loss(sustained: Tail) -> Reason | None:
    """Return the failure of a sustained load that fell behind, or whose messages failed."""
    if sustained.is_overloaded:
        return Reason(OVERLOADED)
    if sustained.failed or not sustained.count:
        return Reason(FAILED)
    return None


def _too_many_misses(counts: Sequence[Count]) -> Reason | None:
    for count in counts:
        if count.share > LATE_SHARE:
            return Reason(terms.MISSED, (count.share,))
    return None


def _is_due_to_stalls(failure: Reason, counts: Sequence[Count]) -> bool:
    """Whether the load would have passed without the messages that the machine's stalls delayed."""
    return (
        failure.cause in (terms.P99, terms.MISSED, OVERLOADED)
        and any(count.stalled for count in counts)
        and all(count.own_share <= LATE_SHARE for count in counts)
    )


def _rate_to_plan_with(sustained: Sequence[Trial]) -> float | None:
    """Return the highest rate that passed beyond doubt, as all lower ones did."""
    passed_rate = None
    for load in sustained:
        if load.failure or load.doubt:
            break
        passed_rate = load.rate
    return passed_rate


def _find_refutation(sweep: Sweep, short: Sequence[Trial], lowest_load: Trial) -> Reason | None:
    """Return the failure of the lowest sustained load, if short windows gave no warning of it."""
    if sweep.steps:
        # The staircase passed this rate within its own budget, so only that budget can refute it.
        is_late = _exceeds(lowest_load.tail.p99_us, sweep.searched_s)
        was_hidden = bool(lowest_load.fault) or is_late
    else:
        was_hidden = any(trial.rate == lowest_load.rate and not trial.failure for trial in short)
    if was_hidden or lowest_load.rejection:
        return lowest_load.failure
    return None


# Failures under either load


def _lateness(sweep: Sweep, tail: Tail) -> Reason | None:
    """Return the failure of a p99: too many requests were shed, or it is over the budget."""
    if tail.shed > LATE_SHARE * tail.count:
        shed_share = tail.shed / max(tail.count + tail.lost, tail.shed)
        return Reason(terms.SHEDS, (shed_share,))
    if tail.p99_us and _exceeds(tail.p99_us, sweep.budget_s):
        return Reason(terms.P99, (tail.p99_us,))
    return None


def _blame_client(sweep: Sweep, tail: Tail, failure: Reason | None) -> Reason | None:
    """Attribute late replies to the user's client if it was saturated, and the server was not."""
    if not (sweep.client and failure and failure.cause in (OVERLOADED, terms.P99, terms.MISSED)):
        return failure
    is_full = [
        (window.server_busy_share or 0) < SATURATED_SHARE <= (window.client_busy_share or 0)
        for window in tail.windows
    ]
    return Reason(terms.GENERATOR_BEHIND) if 2 * sum(is_full) > len(is_full) else failure


def _exceeds(latency_us: float | None, budget_s: float | None) -> bool:
    return latency_us is not None and budget_s is not None and latency_us > 1e6 * budget_s


def _is_due_to_starvation(
    failure: Reason, earlier_windows: Windows, trial_windows: Windows, budget_s: float | None
) -> bool:
    """Whether other programs starved a server, and it met the rate in its other windows."""
    if failure.cause not in (terms.P99, terms.MISSED, terms.SHEDS, OVERLOADED):
        return False
    # An overload shows in the trial's own windows, and without a budget no message need miss. So
    # starvation in earlier windows must not excuse it.
    windows = list(trial_windows)
    if failure.cause != OVERLOADED:
        windows = [*earlier_windows, *trial_windows]
    if not any(map(missed_messages.is_starved, windows)):
        return False
    counts = missed_messages.count_at_rate(earlier_windows, trial_windows, budget_s)
    return all(count.own_share <= LATE_SHARE for count in counts)


def breakage(summary: Summary, variant: str, rate: float) -> Reason | None:
    """Return a variant's crash, or its lost messages other than at rates above `rate`."""
    if crash := crash_log.crash_reason(summary.manifest, variant):
        return crash
    return Reason(FAILED) if failed_scenes(summary, variant, rate) else None


def failed_scenes(summary: Summary, variant: str, rate: float) -> list[Scene]:
    """List the loads of any workload, up to `rate`, under which a variant's messages failed."""
    scenes = []
    for scene in summary.scenes:
        costs = scene.of(variant)
        if costs is None or (scene.rate or 0) > rate:
            continue
        if not (summary.scenario.judges(scene.rate) or (scene.rate or 0) == rate):
            continue
        # An overload can leave messages unfinished, but a closed loop cannot overload a server.
        is_stuck = costs.unfinished and scene.rate is None
        if costs.failed or not costs.completed or is_stuck:
            scenes.append(scene)
    return scenes


def rejects_more(scene: Scene | None, variant: str) -> Reason | None:
    """Return a variant's rejections if another variant serves clearly more of the same load.

    Rejections count as replies, so a proxy that sheds load would otherwise look fast.
    """
    if scene is None:
        return None
    costs = scene.of(variant)
    if costs is None:
        return None
    # Two shares of n messages differ by 2 / sqrt(n) in under 1 % of all samples.
    margin = intervals.TIE_SHARE + 2 / math.sqrt(max(1, costs.offered))
    for rival in scene.costs:
        is_working = rival.completed and not (rival.failed or rival.unfinished)
        if is_working and costs.rejected_share > rival.rejected_share + margin:
            return Reason(terms.REJECTS, (costs.rejected_share,))
    return None


def too_many_rejections(sweep: Sweep, rejected: int, replies: int) -> Reason | None:
    """Return the rejections if they exceed the user's limit.

    Without one, they must be so many that even the p99 can be that of a rejection.
    """
    share = rejected / max(1, replies)
    limit = sweep.rejected_max
    is_over = share >= 1 - LATE_SHARE if limit is None else share > limit
    return Reason(terms.REJECTS, (share,)) if is_over else None


def common_rejected_share(sweep: Sweep, by_variant: Mapping[str, Trials]) -> float | None:
    """Return the least share of rejections if all variants reject too many; otherwise None."""
    scene = sweep.stated or sweep.closed
    shares = []
    for name, trials in by_variant.items():
        if name in sweep.advisory:
            continue
        rejection = trials.rejection
        if trials.sustained and rejection and not sweep.has_targets:
            return rejection.figures[0]  # All variants run the same handler.
        if not (trials.sustained or rejection):
            costs = scene.of(name) if scene else None
            if costs is None:
                continue
            rejection = too_many_rejections(sweep, costs.rejected, costs.offered)
        shares.append(rejection.figures[0] if rejection else 0)
    return min(shares, default=0) or None
