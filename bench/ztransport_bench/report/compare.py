"""Compares two runs, and detects regressions beyond a threshold.

Separate runs cannot be paired, and a machine's speed drifts by more than a usual threshold. So each
run also measures a reference, a plaintext echo without the user's code, and the reference's change
is divided out. That needs the same reference load and the same build of ztransport in both runs.
Not every workload follows the reference, so a regression must also show in the measured figures.
"""

from __future__ import annotations

import html
import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from statistics import fmean, geometric_mean

from ztransport_bench.analysis import coverage, intervals, metrics
from ztransport_bench.analysis import statistics as st
from ztransport_bench.analysis.intervals import Estimate
from ztransport_bench.analysis.record import Run
from ztransport_bench.analysis.statistics import Costs, Scene, Summary
from ztransport_bench.host.errors import BenchError
from ztransport_bench.host.placement import BROKER_SIDECAR
from ztransport_bench.plan.variants import REFERENCE
from ztransport_bench.report import _cores, conditions, sweep, words
from ztransport_bench.report.sweep import BRIEF
from ztransport_bench.report.words import Grid

__all__ = ["Change", "RunComparison", "of"]

METRICS = (st.THROUGHPUT, st.P50, st.P99, st.CPU)
SAME_BUILD = ("library_sha256", "python")
MEASURED_SHARE_MIN = 0.5
"""The part of a loss that must show without the correction, unless the threshold is less."""
PLATEAU_SHARE, HANDLER_S_MIN = 0.25, 20e-6
"""Two searches for capacity may end at different concurrencies, which can explain a change of
`PLATEAU_SHARE`. It explains none if the user's handler makes a message take `HANDLER_S_MIN`.
"""


@dataclass(frozen=True, slots=True)
class Change:
    """One metric of one variant in runs A and B, and the ratio B/A.

    Where possible, the ratio is corrected for the change in the machine's speed between the runs.
    """

    title: str
    variant: str
    metric: str
    a: float
    b: float
    ratio: Estimate
    allowance: float = 0.0
    """The loss that a difference in concurrency can explain, as a fraction."""

    def is_worse_than(self, threshold: float) -> bool:
        """Whether B is significantly worse than A, by more than the fraction `threshold`."""
        return self.ratio.excludes_one and self._exceeds(self.ratio.median, threshold)

    def _may_be_worse_than(self, threshold: float) -> bool:
        """Whether a loss beyond `threshold` is significant, or has too few blocks to tell.

        The correction for drift understates a loss if the workload slows down less than the
        reference, so it is enough that the measured loss is beyond `threshold`.
        """
        ratio = self.ratio
        is_loss = self._loss(ratio.median) > 0 and (ratio.excludes_one or not ratio.has_verdict)
        worse = max(ratio.median, self.b / self.a, key=self._loss)
        return is_loss and self._exceeds(worse, threshold)

    def _exceeds(self, ratio: float, threshold: float) -> bool:
        return self._loss(ratio) > threshold + self.allowance

    def is_confirmed(self, threshold: float, among: int) -> bool:
        """Whether a loss also shows without the correction for drift, and is more than chance.

        One in 20 intervals misses, so this one is widened for being one `among` many (Bonferroni).
        """
        ratio, widening = self.ratio, intervals.widening(self.ratio, among)
        reach = math.log(ratio.high / ratio.low) / 2
        is_clear = abs(math.log(ratio.median)) > widening * reach
        needed = min(threshold, MEASURED_SHARE_MIN * self._loss(ratio.median))
        return is_clear and self._loss(self.b / self.a) > needed

    def _loss(self, ratio: float) -> float:
        return 1 - ratio if self.metric == st.THROUGHPUT else ratio - 1


@dataclass(frozen=True, slots=True)
class RunComparison:
    """The comparison of runs A and B: all changes, the regressions, and B's broken variants."""

    summaries: tuple[Summary, Summary]
    names: tuple[str, str]
    changes: list[Change]
    regressions: list[Change]
    threshold: float
    faults: list[str]
    """Variants of A that are missing or broken in B. Any of them fails the comparison."""
    method: str
    doubts: list[Change] = field(default_factory=list)
    """The losses that the correction for drift, or chance, may explain. They fail nothing."""
    is_gated: bool = True
    """False for different processors without a threshold: nothing is then a regression."""

    @property
    def headings(self) -> list[str]:
        """Each run's name and conditions, and how they are compared."""
        lines = [
            line
            for letter, name, one in zip("AB", self.names, self.summaries, strict=True)
            for line in (
                f"{letter}: {name}",
                conditions.line(one),
                _cores.sentences(one.manifest, one.scenes),
                *conditions.notes(one),
            )
            if line
        ]
        return [*lines, self.method] if self.is_gated else lines

    @property
    def tables(self) -> list[tuple[str, Grid]]:
        """A table with its title for each workload and load."""
        if not self.is_gated:
            return list(_side_by_side(*self.summaries))
        rows: dict[str, list[list[str]]] = {}
        for one in self.changes:
            rows.setdefault(one.title, []).append(self._row(one))
        headers = ["variant", "metric", "A", "B", "B vs A", ""]
        return [(title, Grid(headers, own)) for title, own in rows.items()]

    @property
    def verdict(self) -> str:
        """A sentence that states whether B passes, and why not."""
        count, limit = len(self.regressions), f"the threshold of {100 * self.threshold:g} %"
        found = f"{count or 'No'} regression{'s' if count > 1 else ''} beyond {limit}"
        found = found if self.is_gated else "Nothing is judged without --threshold"
        parts = [f"{found}, but B fails: {'; '.join(self.faults)}." if self.faults else f"{found}."]
        if _processors_differ(*self.summaries):
            parts.append("The machines differ: A and B ran on different processors.")
        if self.doubts:
            parts.append(
                f"{len(self.doubts)} of the figures may be worse, but the correction for drift or "
                "chance can explain that: measure again."
            )
        if any(one.allowance for one in self.changes):
            parts.append(
                "Some throughputs were measured at different concurrencies, which is no change in "
                "the code: give both runs the same --in-flight."
            )
        return " ".join(parts)

    def _row(self, one: Change) -> list[str]:
        show = words.count if one.metric == st.THROUGHPUT else words.duration
        is_worse = one in self.regressions
        return [
            words.brief_way(one.variant),
            {st.THROUGHPUT: "messages/s", st.CPU: "server CPU"}.get(one.metric, one.metric),
            *map(show, (one.a, one.b)),
            words.with_reach(one.ratio),
            "REGRESSION" if is_worse else self._remark(one),
        ]

    def _remark(self, one: Change) -> str:
        if one in self.doubts:
            return "measure again"
        return "other concurrency" if one.allowance else ""

    def __str__(self) -> str:
        lines = [line for one in self.headings for line in words.wrapped(one, 3)]
        for title, grid in self.tables:
            lines += ["", *words.wrapped(title), *words.aligned(grid)]
        return "\n".join([*lines, "", *words.wrapped(self.verdict)])

    def _repr_html_(self) -> str:
        return f"<pre>{html.escape(str(self))}</pre>"


@dataclass(frozen=True, slots=True)
class _Side:
    """One run's data for the workload and load that are being compared."""

    run: Run
    scene: Scene
    closed: Scene | None

    @property
    def reference(self) -> dict[intervals.Round, float]:
        """The throughput, by round, of the plaintext echo that tracks the machine's speed."""
        windows = self.closed.windows(self.run, REFERENCE.name) if self.closed else []
        return metrics.by_round(windows, st.THROUGHPUT)

    @property
    def is_capacity(self) -> bool:
        """Whether the run searched the concurrency, and found the peak."""
        found = self.run.manifest["scenario"].get("calibration", {}).get(self.scene.workload, {})
        return bool(found.get("is_plateau"))

    def omits(self, variant: str, other: _Side) -> bool:
        """Whether the run's release or profile lacks a variant of `other`, so it is not missing."""
        if self.run.manifest["profile"] == BRIEF != other.run.manifest["profile"]:
            kinds = {name.partition(":")[0] for name in _variants(self.run)}
            return variant.partition(":")[0] not in kinds
        cores = self.run.manifest["scenario"].get("cluster_placement", {})
        return variant.startswith(st.PROXY_SIDECARS) and BROKER_SIDECAR not in cores

    def is_handler_bound(self, rate: float) -> bool:
        """Whether, at this throughput, the user's handler takes most of a message's time."""
        custom = self.run.manifest["scenario"].get("custom") or {}
        return bool(custom.get("handler")) and rate * HANDLER_S_MIN <= 1

    def cpu_share(self, variant: str) -> float:
        """The CPU-bound fraction of a variant's time, which follows the machine's speed."""
        costs = self.closed and self.closed.of(variant)
        return min(1.0, costs.cores) if costs and costs.cores is not None else 1.0

    def adjusted(self, variant: str, metric: str, exponent: float) -> Estimate | None:
        """Estimate a metric, corrected for the machine's speed at the time.

        The values from each start of the processes (generation) are multiplied by the reference
        echo's throughput in that generation, raised to `exponent`.
        """
        speeds: dict[int, list[float]] = {}
        for round_key, rate in self.reference.items():
            speeds.setdefault(round_key.generation, []).append(rate)
        factors = {number: geometric_mean(own) ** exponent for number, own in speeds.items()}
        own = st.SERVER_CPU if metric == st.CPU else metric
        values = metrics.by_round(self.scene.windows(self.run, variant), own)
        return intervals.level(
            {
                at: one * factors[at.generation]
                for at, one in values.items()
                if at.generation in factors
            }
        )


def of(
    a: Run, b: Run, threshold: str | float | None = None, metrics: Sequence[str] = ()
) -> RunComparison:
    """Compare two runs; `threshold` is in percent.

    It is 10 by default, and none between different processors. Raises BenchError if the runs share
    nothing.
    """
    share = _share(10 if threshold is None else threshold)
    for name in set(metrics) - set(METRICS):
        raise BenchError(f"--metric {name}: choose among {', '.join(METRICS)}")
    summaries = st.summarise(a), st.summarise(b)
    pairs, obstacle = list(_pairs((a, b), summaries)), _without_reference(a, b)
    changes = [one for pair in pairs for one in _changes(pair, has_reference=obstacle is None)]
    present = {one.metric for one in changes}
    without_closed = st.P50 if a.manifest["scenario"].get("targets") else st.CPU
    gated = set(metrics) or {st.THROUGHPUT if st.THROUGHPUT in present else without_closed}
    faults = [
        *_unmeasured(*summaries),
        *(one for pair in pairs for one in _faults(pair, gated, share)),
        *_faults_at_other_rates(*summaries, share),
    ]
    is_other_run = not changes and not {*_variants(a)} & {*_variants(b)}
    if (missing := sorted(gated - present)) and (is_other_run or not faults):
        raise BenchError(
            f"{a.path} and {b.path} have no {missing[0] if changes else 'workload and variant'} in "
            "common: measure both with the same workload, variants and --rate"
        )
    is_gated = threshold is not None or not _processors_differ(*summaries)
    judged = [one for one in changes if is_gated and one.metric in gated]
    worse = [one for one in judged if one.is_worse_than(share)]
    method = obstacle or _drift(pairs)
    names, faults = (_name(a), _name(b)), list(dict.fromkeys(faults))
    regressions = [one for one in worse if one.is_confirmed(share, len(judged))]
    doubts = [one for one in judged if one._may_be_worse_than(share) and one not in regressions]
    return RunComparison(
        summaries, names, changes, regressions, share, faults, method, doubts, is_gated
    )


def _processors_differ(a: Summary, b: Summary) -> bool:
    return len({conditions.processor(one.manifest["environment"]) for one in (a, b)}) > 1


def _side_by_side(a: Summary, b: Summary) -> Iterator[tuple[str, Grid]]:
    """Tabulate each run's rates, and their changes from its own baseline."""
    for own in (one for one in a.scenes if one.load == "closed"):
        if other := sweep.sweep_of(b, own.workload).closed:
            rows = [
                [
                    words.brief_way(one.variant),
                    *_cells(own, one.variant),
                    *_cells(other, one.variant),
                ]
                for one in own.costs
            ]
            versus = f"vs {words.way(own.baseline)}"
            yield words.title(own), Grid(["messages/s", "A", versus, "B", versus], rows)


def _cells(scene: Scene, variant: str) -> list[str]:
    costs, found = scene.of(variant), scene.between(variant, scene.baseline, st.THROUGHPUT)
    return [
        words.supported(costs.throughput if costs else None),
        words.brief_change(found) if found else "",
    ]


def _share(threshold: str | float) -> float:
    try:
        share = float(str(threshold).strip().removesuffix("%")) / 100
    except ValueError:
        share = math.nan
    if not 0 <= share < math.inf:
        raise BenchError(f"--threshold {threshold}: give a percentage, such as 5")
    return share


def _name(run: Run) -> str:
    commit = str(run.manifest["environment"].get("commit") or "")[:7]
    return ", ".join(filter(None, (run.manifest.get("label"), str(run.path), commit)))


def _variants(run: Run) -> list[str]:
    return list(run.manifest["scenario"]["variants"])


def _pairs(runs: tuple[Run, Run], summaries: tuple[Summary, Summary]) -> Iterator[list[_Side]]:
    """Pair the two runs' results by workload and offered rate, closed-loop results first."""
    theirs = {(one.workload, one.rate): one for one in summaries[1].scenes}
    for scene in sorted(summaries[0].scenes, key=lambda one: one.load != "closed"):
        if other := theirs.get((scene.workload, scene.rate)):
            yield [
                _Side(run, own, sweep.sweep_of(summary, own.workload).closed)
                for run, summary, own in zip(runs, summaries, (scene, other), strict=True)
            ]


def _without_reference(a: Run, b: Run) -> str | None:
    """Explain why the runs cannot be corrected for a change in machine speed; None if they can."""
    loads = [one.manifest["scenario"].get("reference") for one in (a, b)]
    builds = [[*map(one.manifest["environment"].get, SAME_BUILD)] for one in (a, b)]
    if not all(loads) or loads[0] != loads[1]:
        cause = "The runs have no reference in common"
    elif builds[0] != builds[1]:
        cause = "The reference ran on different builds of ztransport or Python"
    else:
        return None
    return f"{cause}, so B vs A includes the drift of the machine."


def _speed(sides: Sequence[_Side]) -> Estimate | None:
    """Estimate the machine's change in speed: the reference echo's throughput in B over A."""
    a, b = (intervals.level(side.reference) for side in sides)
    return intervals.quotient(b, a) if a and b else None


def _drift(pairs: Sequence[Sequence[_Side]]) -> str:
    if not (speeds := [one.median for one in map(_speed, pairs) if one]):
        return "The reference has no valid windows, so B vs A includes the drift of the machine."
    change = words.signed(geometric_mean(speeds))
    return f"The reference changed by {change}. That is the machine's drift; B vs A is without it."


def _figure(costs: Costs, metric: str) -> Estimate | None:
    found = {st.THROUGHPUT: costs.throughput, st.CPU: costs.server_cpu_us, st.P50: costs.p50_us}
    return found.get(metric, costs.p99_us)


def _metrics(scene: Scene) -> Sequence[str]:
    return METRICS[:1] if scene.load == "closed" else METRICS[1:]


def _changes(sides: Sequence[_Side], *, has_reference: bool) -> Iterator[Change]:
    title = " / ".join(dict.fromkeys(words.title(side.scene) for side in sides))
    for before in sides[0].scene.costs:
        after = sides[1].scene.of(before.variant)
        for metric in _metrics(sides[0].scene):
            if after and (a := _figure(before, metric)) and (b := _figure(after, metric)):
                ratio = intervals.quotient(b, a)
                if has_reference:
                    ratio = _without_drift(sides, before.variant, metric, ratio)
                allowance = _allowance(sides, before, after)
                yield Change(title, before.variant, metric, a.median, b.median, ratio, allowance)


def _allowance(sides: Sequence[_Side], before: Costs, after: Costs) -> float:
    """Return the loss of throughput that the two runs' concurrencies can explain."""
    if before.in_flight == after.in_flight or None in (before.in_flight, after.in_flight):
        return 0.0
    if not all(side.is_capacity for side in sides):
        return math.inf
    is_handler_bound = before.throughput and sides[0].is_handler_bound(before.throughput.median)
    return 0.0 if is_handler_bound else PLATEAU_SHARE


def _without_drift(sides: Sequence[_Side], variant: str, metric: str, raw: Estimate) -> Estimate:
    """Correct a ratio for the machine's change in speed, which affects only CPU-bound time."""
    share = 1.0 if metric == st.CPU else fmean(side.cpu_share(variant) for side in sides)
    if metric in metrics.SHARES:
        speed = _speed(sides)
        return intervals.quotient(raw, speed.raised(-share)) if speed else raw
    exponent = -share if metric == st.THROUGHPUT else share
    a, b = (side.adjusted(variant, metric, exponent) for side in sides)
    return intervals.quotient(b, a) if a and b else raw


def _unmeasured(a: Summary, b: Summary) -> Iterator[str]:
    """Report the workloads of run A that run B planned too, but never measured."""
    lacking = set(b.manifest["scenario"]["workloads"]) - {one.workload for one in b.scenes}
    yield from (f"{one.workload} is missing" for one in a.scenes if one.workload in lacking)


def _faults(sides: Sequence[_Side], gated: set[str], threshold: float) -> Iterator[str]:
    scene = sides[0].scene
    for before in filter(coverage.answers, scene.costs):
        after = sides[1].scene.of(before.variant)
        if after is None and sides[1].omits(before.variant, sides[0]):
            continue
        if fault := _fault(before, after, gated & {*_metrics(scene)}, threshold):
            yield f"{words.way(before.variant)} {fault}"


def _faults_at_other_rates(a: Summary, b: Summary, threshold: float) -> Iterator[str]:
    """Report the messages that run B lost at rates that run A did not offer.

    Without --rate, each run derives its rates from its own throughput. Such a rate is held against
    A's next higher one; above A's highest, overload is no fault.
    """
    for scene in (one for one in b.scenes if one.load == "open"):
        rates = sweep.sweep_of(a, scene.workload).rates
        if not rates or any(one.rate == scene.rate for one in rates):
            continue
        higher = [one for one in rates if (one.rate or 0) > (scene.rate or 0)]
        for before in filter(coverage.answers, (higher or rates[-1:])[0].costs):
            after = scene.of(before.variant)
            if after is None or (after.is_overloaded and not higher):
                continue
            if loss := _lost_messages(before, after, threshold):
                yield f"{words.way(before.variant)} {loss}"


def _fault(before: Costs, after: Costs | None, gated: set[str], threshold: float) -> str | None:
    """Explain why a variant that worked in A has no trustworthy result in B; None if it has."""
    if after is None:
        return "is missing"
    if not coverage.answers(after):
        return f"is broken ({coverage.counted(after)})"
    if after.blocks < min(intervals.BLOCKS_MIN, before.blocks):
        return f"has too few blocks ({after.blocks})"
    # Fail if more messages are rejected: a handler that rejects everything would otherwise look
    # like a speed-up.
    was, now = (one.rejected / max(1, one.offered) for one in (before, after))
    if now > was + max(threshold, intervals.TIE_SHARE):
        return f"rejects {words.percent(now)} of the messages, up from {words.percent(was)}"
    if loss := _lost_messages(before, after, threshold):
        return loss
    lost = sorted(one for one in gated if _figure(before, one) and not _figure(after, one))
    return f"has no {lost[0]}" if lost else None


def _lost_messages(before: Costs, after: Costs, threshold: float) -> str | None:
    """Describe failed or unfinished messages that A did not have, or had far fewer of."""
    # The number that an overloaded variant gives up follows the machine's speed.
    for name in ("failed",) if before.is_overloaded else ("failed", "unfinished"):
        was, now = (getattr(one, name) / max(1, one.offered) for one in (before, after))
        if now > was + min(was, max(threshold, intervals.TIE_SHARE)):
            count = f"{getattr(after, name):,} {name} messages ({words.percent(now)})"
            return f"has {count}, up from {getattr(before, name):,}"
    return None
