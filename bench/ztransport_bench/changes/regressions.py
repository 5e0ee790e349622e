"""Decides whether a run passes against an earlier one: no regression, and no broken variant.

B may lack `gateway-tls` without a fault, unless A asked for that variant by name. Payload files of
`--sizes` are matched by their names, whatever their contents.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import fields
from statistics import geometric_mean

from ztransport_bench.changes import blind_spots, pair_analysis, run_changes, workload_matching
from ztransport_bench.changes.findings import (
    BROKEN,
    FAILED,
    FEW_BLOCKS,
    MISSING,
    NO_FIGURE,
    UNFINISHED,
    UNPAIRED,
    Conclusion,
    Fault,
    Verdict,
)
from ztransport_bench.changes.run_changes import METRICS, Change, Side, StandIn
from ztransport_bench.host.errors import BenchError, InvalidMeasurement
from ztransport_bench.plan import quantities
from ztransport_bench.record import Run
from ztransport_bench.stats import coverage, intervals, scene_names, terms
from ztransport_bench.stats import statistics as st
from ztransport_bench.stats.statistics import Costs, Scene, Summary
from ztransport_bench.stats.sweep import sweep_of
from ztransport_bench.stats.terms import Reason
from ztransport_bench.verdict import crash_log

LATENCIES = {st.P50, st.P99}
DEFAULT_THRESHOLD_PERCENT = 10
"""The threshold if the user gave none. Between different machines, it finds only faults."""


def judge(
    runs: tuple[Run, Run],
    summaries: tuple[Summary, Summary],
    threshold: str | float | None,
    metrics: Sequence[str],
    *,
    is_gate: bool,
) -> Verdict:
    """Judge run B against run A. Without a `threshold`, nothing is a regression.

    Raises BenchError if the runs share nothing, which for a gate is an InvalidMeasurement.
    """
    a, b = runs
    share = quantities.percentage(
        "--threshold", DEFAULT_THRESHOLD_PERCENT if threshold is None else threshold
    )
    for name in metrics:
        if name not in METRICS:
            raise BenchError(f"--metric {name}: choose among {', '.join(METRICS)}")
    pairs = list(run_changes.pair_scenes(runs, summaries))
    obstacle = run_changes.without_reference(a, b)
    changes = list(changes_of(runs, summaries, scene_names.title))
    available = {change.metric for change in changes}
    gated = set(metrics) or {_default_metric(a, available)}

    # Figures at two different rates cannot be compared, so the closed loop is judged instead.
    other_rates = []
    if gated != {st.THROUGHPUT}:
        other_rates = [pair for pair in pairs if _lacks_shared_rate(pair, pairs)]
    if other_rates:
        available |= LATENCIES
        if gated & LATENCIES and st.THROUGHPUT not in gated:
            titles = {_pair_title(pair, scene_names.title) for pair in other_rates}
            changes = _with_stand_ins(changes, titles)

    faults = _find_faults(runs, summaries, pairs, gated, share)
    if problem := _why_incomparable(runs, changes, faults, missing_metrics=gated - available):
        raise InvalidMeasurement(problem) if is_gate else BenchError(problem)

    judged = []
    if threshold is not None:
        judged = [
            change for change in changes if change.metric in gated or isinstance(change, StandIn)
        ]
    conclusion = pair_analysis.conclude(runs, changes) if pair_analysis.are_paired(a, b) else None
    regressions, doubts = _find_losses(runs, judged, share, conclusion)
    possible_loss = 0.0
    if not regressions and not faults:
        possible_loss = max((change.possible_loss(share) for change in judged), default=0.0)
    return Verdict(
        threshold=share,
        changes=changes,
        regressions=regressions,
        doubts=doubts,
        faults=faults,
        obstacle=obstacle,
        drift=_drift_by_load(pairs),
        possible_loss=possible_loss,
        other_rates=other_rates,
        blind_spots=list(blind_spots.find(runs, judged, share)),
    )


def changes_of(
    runs: tuple[Run, Run], summaries: tuple[Summary, Summary], title: Callable[[Scene], str]
) -> Iterator[Change]:
    """Compare every figure that two runs share."""
    pairs = list(run_changes.pair_scenes(runs, summaries))
    for pair in pairs:
        name = _pair_title(pair, title)
        if pair_analysis.are_paired(*runs):
            with_cpu = pair_analysis.lacks_idle_time(pairs)
            yield from pair_analysis.compare_figures(name, pair, with_cpu=with_cpu)
        else:
            yield from run_changes.compare_sides(
                name,
                pair,
                has_reference=not run_changes.without_reference(*runs),
                with_cpu=_lacks_shared_rate(pair, pairs),
            )
    new = summaries[1]
    scenes = {(scene.workload, scene.rate): scene for scene in new.scenes + new.sustained_loads}
    for old_window, new_window in run_changes.pair_sustained_loads(runs, summaries):
        scene = scenes[new_window.workload, new_window.rate_asked]
        name = f"{title(scene)}, sustained load"
        yield from run_changes.compare_sustained_loads(name, (old_window, new_window), *summaries)


def _default_metric(run: Run, available: set[str]) -> str:
    """Choose the metric to judge if the user named none."""
    if st.THROUGHPUT in available:
        return st.THROUGHPUT
    if run.scenario.targets:  # A target's CPU time is unknown.
        return st.P50
    return st.CPU


def _pair_title(pair: Sequence[Side], title: Callable[[Scene], str]) -> str:
    """Name both sides' scenes, or only one if their titles are equal."""
    return " / ".join(dict.fromkeys(title(side.scene) for side in pair))


def _lacks_shared_rate(pair: Sequence[Side], pairs: Sequence[Sequence[Side]]) -> bool:
    """Whether this is the closed loop of a size or workload whose one rate differs between runs.

    A run lowers the rate of what got slower. Noise also moves it by a step, so that is no fault.
    """
    scene = pair[0].scene
    if scene.rate is not None:
        return False
    for side in pair:
        scenario = side.run.scenario
        plans_one_rate = scenario.latency_rate or scenario.sizes
        if not (plans_one_rate and side.rate):
            return False
    return not any(old.scene.rate for old, _ in pairs if old.scene.workload == scene.workload)


def _with_stand_ins(changes: Sequence[Change], titles: set[str]) -> list[Change]:
    """Let the throughputs with these titles stand in for latencies."""
    replaced: list[Change] = []
    for change in changes:
        if change.title in titles and change.metric == st.THROUGHPUT:
            values = {field.name: getattr(change, field.name) for field in fields(change)}
            replaced.append(StandIn(**values))
        else:
            replaced.append(change)
    return replaced


def _why_incomparable(
    runs: tuple[Run, Run],
    changes: Sequence[Change],
    faults: Sequence[Fault],
    missing_metrics: set[str],
) -> str | None:
    """Say that a metric to judge is missing, unless a fault of B explains that."""
    if not missing_metrics:
        return None
    a, b = runs
    are_unrelated = not changes and set(a.scenario.variants).isdisjoint(b.scenario.variants)
    if faults and not are_unrelated:
        return None
    missing = min(missing_metrics) if changes else "workload and variant"
    return (
        f"{a.path} and {b.path} have no {missing} in common: "
        "measure both with the same workload, variants and --rate"
    )


def _find_losses(
    runs: tuple[Run, Run],
    changes: Sequence[Change],
    threshold: float,
    conclusion: Conclusion | None,
) -> tuple[list[Change], list[Change]]:
    """Return the changes that are regressions, and the others that may be."""
    regressions = []
    doubts = []
    for change in changes:
        is_loss = change.is_worse_than(threshold) and change.is_confirmed(threshold, len(changes))
        # The conclusion of `--before` does not cover the p99.
        is_excused = conclusion and conclusion.excuses_loss and change.metric != st.P99
        is_unequal = change.has_other_priority or blind_spots.has_other_clocks(runs, change)
        if is_loss and not is_excused and not is_unequal:
            regressions.append(change)
        elif is_loss or change.may_be_worse_than(threshold):
            doubts.append(change)
    return regressions, doubts


def _drift_by_load(pairs: Sequence[Sequence[Side]]) -> dict[str, float]:
    """Estimate the machine's speed in B over that in A, in closed and in open loop."""
    drift = {}
    for load, gauge in (("closed", st.THROUGHPUT), ("open", st.SERVER_CPU)):
        ratios = []
        for pair in pairs:
            if pair[0].scene.load != load:
                continue
            if ratio := run_changes.speed_ratio(pair, gauge):
                ratios.append(ratio.median)
        if ratios:
            drift[load] = geometric_mean(ratios)
    return drift


def _find_faults(
    runs: tuple[Run, Run],
    summaries: tuple[Summary, Summary],
    pairs: Sequence[Sequence[Side]],
    gated: set[str],
    threshold: float,
) -> list[Fault]:
    """List everything that worked in A and does not in B."""
    faults = list(_unmeasured_workloads(*summaries))
    faults += _new_crashes(*runs)
    for pair in pairs:
        faults += _faults_in_scene(pair, gated, threshold)
    faults += _faults_at_other_rates(*summaries, threshold)
    if pair_analysis.are_paired(*runs):
        faults += _faults_of_pair(*summaries)
    return faults


def _unmeasured_workloads(a: Summary, b: Summary) -> Iterator[Fault]:
    """Report the workloads of run A that run B planned too, but never measured."""
    unmeasured = set(b.scenario.workloads) - {scene.workload for scene in b.scenes}
    partners = workload_matching.match_workloads(a.manifest, b.manifest)
    for scene in a.scenes:
        if partners.get(scene.workload) in unmeasured:
            yield scene.workload, Reason(MISSING)


def _new_crashes(a: Run, b: Run) -> Iterator[Fault]:
    """Report B's crashes that A lacks.

    All variants run the user's code, so it does not matter under which one that code crashed.
    """
    old_crashes = list(crash_log.list_crashes(a.manifest))
    users_code_crashed = any(crash["is_users"] for crash in old_crashes)
    crashed_variants = {crash["variant"] for crash in old_crashes if not crash["is_users"]}
    sound_variants = set(a.scenario.variants) - crashed_variants
    for crash in crash_log.list_crashes(b.manifest):
        is_new = not users_code_crashed if crash["is_users"] else crash["variant"] in sound_variants
        if is_new:
            yield crash["variant"], Reason(terms.CRASHED)


def _faults_of_pair(a: Summary, b: Summary) -> Iterator[Fault]:
    """Report a run with `--before` that ended early, or whose earlier side gave no result.

    Both sides then lack the same windows, so B would have no fault against A.
    """
    if not b.manifest["complete"] or coverage.fault(a):
        for variant in b.scenario.variants:
            yield variant, Reason(UNPAIRED)


def _faults_in_scene(sides: Sequence[Side], gated: set[str], threshold: float) -> Iterator[Fault]:
    """Report the variants that worked in A and not in B, for one workload and load."""
    old, new = sides
    required_metrics = gated.intersection(run_changes.metrics_of(old.scene))
    lead = new.run.scenario.lead
    if lead and old.scene.workload not in lead:  # Its plan may have too few messages for a p99.
        required_metrics.discard(st.P99)
    for before in old.scene.costs:
        if not coverage.answers(before):
            continue
        after = new.scene.of(before.variant)
        if after is None and new.omits(before.variant, old):
            continue
        if fault := _variant_fault(before, after, required_metrics, threshold):
            yield before.variant, fault


def _faults_at_other_rates(a: Summary, b: Summary, threshold: float) -> Iterator[Fault]:
    """Report the messages that run B lost at rates that run A did not offer.

    Without --rate, each run derives its rates from its own throughput. Such a rate is held against
    A's next higher one; above A's highest, overload is no fault.
    """
    old_workloads = workload_matching.match_workloads(b.manifest, a.manifest)
    for scene in b.scenes:
        if scene.load != "open" or scene.workload not in old_workloads:
            continue
        old_scenes = sweep_of(a, old_workloads[scene.workload]).rates
        is_shared = any(old_scene.rate == scene.rate for old_scene in old_scenes)
        if not old_scenes or is_shared or run_changes.is_above_stated(b, scene):
            continue
        higher = [old for old in old_scenes if (old.rate or 0) > (scene.rate or 0)]
        nearest = higher[0] if higher else old_scenes[-1]
        for before in nearest.costs:
            after = scene.of(before.variant)
            if after is None or not coverage.answers(before):
                continue
            if after.is_mostly_late and not higher:
                continue
            if loss := _lost_messages(before, after, threshold):
                yield before.variant, loss


def _variant_fault(
    before: Costs, after: Costs | None, required_metrics: set[str], threshold: float
) -> Reason | None:
    """Explain why a variant that worked in A has no trustworthy result in B; None if it has."""
    if after is None:
        return Reason(MISSING)
    if not coverage.answers(after):
        return Reason(BROKEN, (after.blocks_counted, after.blocks))
    if after.blocks < min(intervals.BLOCKS_MIN, before.blocks):
        return Reason(FEW_BLOCKS, (after.blocks,))
    # Fail if more messages are rejected: a handler that rejects everything would otherwise look
    # like a speed-up.
    if after.rejected_share > before.rejected_share + max(threshold, intervals.TIE_SHARE):
        return Reason(terms.REJECTS, (after.rejected_share, before.rejected_share))
    return _lost_messages(before, after, threshold) or _lost_figure(before, after, required_metrics)


def _lost_figure(before: Costs, after: Costs, required_metrics: set[str]) -> Reason | None:
    """Name a figure that A has and B lacks."""
    for metric in sorted(required_metrics):
        if run_changes.figure(before, metric) and not run_changes.figure(after, metric):
            return Reason(NO_FIGURE[metric])
    return None


def _lost_messages(before: Costs, after: Costs, threshold: float) -> Reason | None:
    """Return the failed or unfinished messages that A did not have, or had far fewer of."""
    losses = [(FAILED, before.failed, after.failed)]
    # The number that an overloaded variant gives up follows the machine's speed.
    if not before.is_mostly_late:
        losses.append((UNFINISHED, before.unfinished, after.unfinished))
    for cause, old_count, new_count in losses:
        old_share = old_count / max(1, before.offered)
        new_share = new_count / max(1, after.offered)
        # The share may at most double, so any loss is a fault if A had none.
        allowed_rise = min(old_share, max(threshold, intervals.TIE_SHARE))
        if new_share > old_share + allowed_rise:
            return Reason(cause, (new_count, new_share, old_count))
    return None
