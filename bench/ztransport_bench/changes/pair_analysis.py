"""Compares the two records of a run with `--before`, and says what the change did.

The sides took turns, so their windows are paired like those of two variants, and no drift needs
correcting. Disturbed windows count too: a disturbance favours neither side, and whether a window
looks disturbed can depend on the code under test. But they add noise, so a loss then needs more
evidence.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import zip_longest

from ztransport_bench.changes import run_changes
from ztransport_bench.changes.findings import (
    BACKGROUND,
    BUSY_MACHINE,
    COLD,
    EARLIER_BACKGROUND,
    EARLIER_REFUSALS,
    REFUSALS,
    UNFINISHED_RUN,
    Conclusion,
)
from ztransport_bench.changes.run_changes import Change, Side
from ztransport_bench.plan.before_option import STORAGE_BYTES
from ztransport_bench.record import AFTER, BEFORE, Record, Run, validity
from ztransport_bench.record.window import Window
from ztransport_bench.stats import background_work, coverage, drift, intervals, metrics, terms
from ztransport_bench.stats import statistics as st

BACKGROUND_NOISE = 1.25
"""Background work is judged by a single block, in which equal tasks can differ by this factor."""
STORAGE_FACTOR = 1.1
"""Another schema or format can make files with the same data larger by this factor."""
REFUSAL_DEVIATIONS = 3
"""More refusals than this many standard deviations are not chance."""
BUSY_STRICTNESS = 5
"""On a busy machine, all figures together may show a false loss this many times less often than one
95 % interval does: in one of 200 runs instead of 40.

On a quiet machine, such a loss is usually too small to count. Other programs make it large enough.
"""


def are_paired(a: Run, b: Run) -> bool:
    """Whether two records are the sides of one run."""
    sides = {run.manifest.get("pair", {}).get("side") for run in (a, b)}
    is_one_run = all(a.manifest[key] == b.manifest[key] for key in ("seed", "begun_at"))
    return sides == {BEFORE, AFTER} and is_one_run


def compare_figures(title: str, sides: Sequence[Side], *, with_cpu: bool) -> Iterator[Change]:
    """Compare each figure of one load. `with_cpu` adds a closed loop's CPU time."""
    if sides[0].scene.rate:
        compared_metrics = [st.CPU, st.P50, st.P99]
    elif with_cpu:
        compared_metrics = [st.CPU, st.THROUGHPUT]
    else:
        compared_metrics = [st.THROUGHPUT]
    for after in sides[1].scene.costs:
        old_windows, new_windows = _paired_windows(sides, after.variant)
        if not new_windows:
            continue
        manifest = sides[1].run.manifest
        old = _row_by_generation(old_windows, manifest)
        new = _row_by_generation(new_windows, manifest)
        old_rounds = _row_by_round(old_windows, manifest)
        new_rounds = _row_by_round(new_windows, manifest)
        for metric in compared_metrics:
            row_metric = st.SERVER_CPU if metric == st.CPU else metric
            ratio = new.over(old, row_metric)
            if ratio is None:
                continue
            old_value = _point_estimate(old, row_metric)
            if not old_value:
                continue
            new_value = old_value * ratio.median
            stalled_us = run_changes.stalled_us(old_value, after) if metric == st.P99 else 0.0
            yield Change(
                title,
                after.variant,
                metric,
                old_value,
                new_value,
                ratio,
                stalled=stalled_us,
                by_round=new_rounds.over(old_rounds, row_metric),
            )


def unequal_storage(*manifests: Record) -> list[int]:
    """Return the bytes that each side began with, if they differ clearly.

    A revision begins without files, whereas the working tree keeps those of earlier runs.
    """
    sizes = [manifest["pair"].get("stored_bytes", 0) for manifest in manifests]
    return sizes if max(sizes) > STORAGE_FACTOR * min(sizes) + STORAGE_BYTES else []


def lacks_idle_time(pairs: Sequence[Sequence[Side]]) -> bool:
    """Whether no offered rate left the servers idle time. A full core hides added CPU time."""
    for old, new in pairs:
        states = {costs.state for costs in old.scene.costs + new.scene.costs}
        if old.scene.rate and states == {terms.CARRIED}:
            return False
    return True


def _point_estimate(row: st.Row, metric: str) -> float | None:
    if metric in metrics.SHARES:
        return row.latencies[metric].value
    mean = row.mean(metric)
    return mean.median if mean else None


def _paired_windows(sides: Sequence[Side], variant: str) -> tuple[list[Window], list[Window]]:
    """Return each side's windows of the rounds that both have."""
    old_windows = _windows_by_round(sides[0], variant)
    new_windows = _windows_by_round(sides[1], variant)
    rounds = sorted(old_windows.keys() & new_windows.keys())
    return [old_windows[key] for key in rounds], [new_windows[key] for key in rounds]


def _row_by_generation(windows: list[Window], manifest: Record) -> st.Row:
    generations = sorted({window.generation for window in windows})
    return st.Row(windows, generations, manifest, rough=True)


def _row_by_round(windows: list[Window], manifest: Record) -> st.Row:
    """Return the statistics that a side would have if each round had had new processes."""
    separate = [window.changed(generation=number) for number, window in enumerate(windows)]
    return _row_by_generation(separate, manifest)


def _windows_by_round(side: Side, variant: str) -> dict[intervals.Round, Window]:
    """Return a variant's windows under the side's load."""
    return {
        metrics.round_of(window): window
        for window in _with_work_between(side.run, variant)
        if window.rate_asked == side.scene.rate
    }


def _variant_windows(run: Run, variant: str) -> list[Window]:
    return [window for window in st.measured(run) if window.variant == variant]


def _with_work_between(run: Run, variant: str) -> Iterator[Window]:
    """Charge each window with what its server did until the next, so that deferring gains nothing.

    Some of that work is for the messages of the window's warm-up, which are not counted.
    """
    sent_per_counted = 1 + run.manifest["pair"]["warm_up_share"]
    # A window records the idle work before it, so no work after the last window is known.
    windows = _variant_windows(run, variant)
    for window, following in zip_longest(windows, windows[1:]):
        later_us = 1e6 * _between_s(following) / sent_per_counted / max(1, window.count)
        broker_us = (window.cpu_us.get("broker") or 0.0) + later_us
        yield window.changed(cpu_us={**window.cpu_us, "broker": broker_us})


def _between_s(window: Window | None) -> float:
    return window.between.cpu_s if window and window.between else 0.0


def conclude(runs: tuple[Run, Run], changes: Sequence[Change]) -> Conclusion:
    """Conclude from some variants' changes what the edit did.

    1. The leading change decides, unless a server was still warming up. Any loss outweighs a gain,
       and CPU time comes first.
    2. If the earlier side refused clearly more messages, it did less work. The result is then
       inconclusive, unless the new side is cheaper even so.
    3. On a busy machine, a loss is inconclusive unless it is far beyond the noise.
    4. Any other doubt is noted beside a loss, and makes a result without a loss inconclusive.
    """
    old_run, new_run = runs
    judged = [change for change in changes if change.metric != st.P99]  # A stall can decide a p99.
    judged.sort(key=lambda change: change.metric != st.CPU)
    cost, leading = _find_leading_change(judged)
    if leading and leading.variant in drift.unsettled(new_run.scenario):
        return Conclusion(intervals.INCONCLUSIVE, leading, terms.Reason(COLD))

    if leading and cost != terms.CHEAPER:
        old_windows = _variant_windows(old_run, leading.variant)
        new_windows = _variant_windows(new_run, leading.variant)
        shares = _excess_refusals(old_windows, than=new_windows)
        if shares and shares[0] - shares[1] > intervals.TIE_SHARE:
            less_work = terms.Reason(EARLIER_REFUSALS, shares)
            return Conclusion(intervals.INCONCLUSIVE, leading, less_work)

    variants = list(dict.fromkeys(change.variant for change in changes))
    doubt = _find_doubt(old_run, new_run, variants)
    if leading and cost == terms.DEARER:
        if _was_busy(runs):
            sure_losses = [change for change in judged if _is_sure_loss(change, judged)]
            if not sure_losses:
                doubt = doubt or terms.Reason(BUSY_MACHINE)
                return Conclusion(intervals.INCONCLUSIVE, leading, doubt)
            leading = sure_losses[0]
        if doubt is None and _defers_more(old_run, new_run, leading.variant):
            doubt = terms.Reason(EARLIER_BACKGROUND)
        return Conclusion(cost, leading, doubt)
    if doubt is None:
        return Conclusion(cost, leading)
    return Conclusion(intervals.INCONCLUSIVE, judged[0] if judged else None, doubt)


def may_hide_loss(runs: tuple[Run, Run], changes: Sequence[Change], threshold: float) -> bool:
    """Whether the sides did such unequal work that figures within `threshold` prove nothing."""
    doubt = conclude(runs, changes).doubt
    if doubt and doubt.cause in (EARLIER_REFUSALS, COLD):
        return True
    variants = list(dict.fromkeys(change.variant for change in changes))
    # Background work that grew by less than the threshold cannot lift the total beyond it.
    return _find_doubt(*runs, variants, max(BACKGROUND_NOISE, 1 + threshold)) is not None


def _find_leading_change(changes: Sequence[Change]) -> tuple[str, Change | None]:
    """Return the weightiest cost among some changes, and the first change that has it."""
    costs = [_classify(change, changes) for change in changes]
    for cost in (terms.DEARER, terms.CHEAPER, intervals.INCONCLUSIVE, intervals.TIE):
        if cost in costs:
            return cost, changes[costs.index(cost)]
    return intervals.INCONCLUSIVE, None


def _classify(change: Change, among: Sequence[Change]) -> str | None:
    """Call a change dearer, cheaper, a tie or inconclusive; None if it does not decide.

    Latency and throughput are noisier than CPU time, so only a clear difference in them counts.
    """
    finding = intervals.finding(change.ratio)
    is_difference = finding == intervals.DIFFERENCE
    loss = change.loss(change.ratio.median)
    if change.metric == st.CPU:
        cpu_changes = sum(other.metric == st.CPU for other in among)
        if is_difference and not change.is_clear(cpu_changes):
            return intervals.INCONCLUSIVE
        return intervals.cost(finding, 1 + loss)
    if is_difference and abs(loss) > intervals.TIE_SHARE and change.is_clear(len(among)):
        return intervals.cost(finding, 1 + loss)
    return None


def _was_busy(runs: Sequence[Run]) -> bool:
    """Whether other work took the cores in many windows. Slow code cannot cause that by itself."""
    windows = [window for run in runs for window in st.measured(run)]
    disturbed = sum(validity.is_disturbed(window, ignores_late_sends=True) for window in windows)
    return disturbed > coverage.DISTURBED_SHARE_MAX * len(windows)


def _is_sure_loss(change: Change, among: Sequence[Change]) -> bool:
    """Whether a change is dearer by more than a busy machine's noise can explain.

    A few generations can agree by luck, which gives a narrow interval to a figure whose windows
    scatter widely. So the loss must stand out among the single rounds too.
    """
    if _classify(change, among) != terms.DEARER or change.by_round is None:
        return False
    chances = BUSY_STRICTNESS * len(among)
    return change.is_clear(chances) and replace(change, ratio=change.by_round).is_clear(chances)


def _find_doubt(
    old_run: Run, new_run: Run, variants: Sequence[str], factor: float = BACKGROUND_NOISE
) -> terms.Reason | None:
    """Return the first reason why the new side may look better than it is."""
    for variant in variants:
        old_windows = _variant_windows(old_run, variant)
        new_windows = _variant_windows(new_run, variant)
        for rate in dict.fromkeys(window.rate_asked for window in new_windows):
            old_at_rate = [window for window in old_windows if window.rate_asked == rate]
            new_at_rate = [window for window in new_windows if window.rate_asked == rate]
            if shares := _excess_refusals(new_at_rate, than=old_at_rate):
                return terms.Reason(REFUSALS, shares)
        if _defers_more(new_run, old_run, variant, factor):
            return terms.Reason(BACKGROUND)
    if not (old_run.manifest["complete"] and new_run.manifest["complete"]):
        return terms.Reason(UNFINISHED_RUN)
    return None


def count_refusals(windows: Sequence[Window]) -> tuple[int, int]:
    """Count the messages without a result, and all that were offered."""
    counts = metrics.outcomes(windows)
    return counts["rejected"] + counts["failed"] + counts["unfinished"], max(1, counts["offered"])


def _excess_refusals(
    windows: Sequence[Window], *, than: Sequence[Window]
) -> tuple[float, float] | None:
    """Return both sides' shares of messages without a result, if the first is clearly higher."""
    share, variance = _refusal_share(windows)
    other_share, other_variance = _refusal_share(than)
    if share > other_share + REFUSAL_DEVIATIONS * math.sqrt(variance + other_variance):
        return share, other_share
    return None


def _refusal_share(windows: Sequence[Window]) -> tuple[float, float]:
    """Return the share of messages without a result, and its binomial variance."""
    refused, offered = count_refusals(windows)
    share = refused / offered
    return share, share * (1 - share) / offered


def _defers_more(run: Run, other: Run, variant: str, factor: float = BACKGROUND_NOISE) -> bool:
    """Whether a side works over `factor` times as much outside its windows as the other."""
    background_s, messages = _background_work(run, variant)
    other_background_s, other_messages = _background_work(other, variant)
    # A task for each message works more on the side that completes more. A timer works the same
    # on both, so a side that completes fewer is not expected to work less.
    expected_s = other_background_s * max(1, messages / max(1, other_messages))
    return background_s > factor * expected_s + background_work.CPU_S_MIN


def _background_work(run: Run, variant: str) -> tuple[float, int]:
    """Return the last block's CPU seconds outside its windows, and its messages.

    Only that block waits for its tasks. The others end with a restart, which drops their backlog.
    """
    windows = _variant_windows(run, variant)
    last_block = [window for window in windows if window.generation == windows[-1].generation]
    idle_s = run.manifest["pair"]["idle"].get(variant, {}).get("cpu_s", 0.0)
    between_s = sum(_between_s(window) for window in last_block)
    return idle_s + between_s, sum(window.count for window in last_block)
