"""The change of each figure between two runs, and whether noise can explain it.

Separate runs cannot be paired, and a machine's speed drifts by more than a usual threshold. So each
run also measures a reference, a plaintext echo without the user's code, and the reference's change
is divided out. It needs the same build of ztransport in both runs. A closed loop drifts far more
than an open one, so each has a reference of its kind. Without one, a ratio is uncorrected.
Not every workload follows the reference, so a regression must also show in the measured figures.

The reference's closed loop has 1,024 messages of 128 bytes in flight, and its open loop has the
workload's rate and path. Only the share of the time in which a variant computes is corrected,
because waiting does not depend on the machine's speed.

Runs with different numbers of messages in flight compare in throughput only if both have found
their peak. A loss must then exceed the threshold by `PLATEAU_SHARE`, unless the user's handler
limits the throughput by itself.

The machine's stalls raise a p99, so the new run's p99 must also exceed these bounds, which are four
times as high if that run was disturbed:

- In short windows, the earlier p99 plus twice the p99 of the new run's send delays. A send delay is
  the time by which the load generator was late, and so shows how long the machine stalled.
- Under sustained load, four times the earlier p99, the earlier run's slowest request, and twice the
  new run's longest send delay.

Except in a profile's first workload, a p99 is judged only if both runs have 1,000 samples. For the
64 KiB requests of `brief`, that takes `--blocks 12`.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from statistics import fmean, geometric_mean

from ztransport_bench.changes import workload_matching
from ztransport_bench.host.placement import BROKER_SIDECAR
from ztransport_bench.plan.variants import GATEWAY_TLS, REFERENCE
from ztransport_bench.record import Run, origin, validity
from ztransport_bench.record.redaction import METADATA_HASHES
from ztransport_bench.record.window import Window
from ztransport_bench.stats import intervals, metrics, tails
from ztransport_bench.stats import statistics as st
from ztransport_bench.stats.intervals import Estimate
from ztransport_bench.stats.statistics import Costs, Scene, Summary
from ztransport_bench.stats.sweep import BRIEF, sweep_of
from ztransport_bench.verdict.decision import decide

METRICS = (st.THROUGHPUT, st.P50, st.P99, st.CPU)
GAUGES = {st.THROUGHPUT: st.THROUGHPUT, st.CPU: st.SERVER_CPU, st.P50: st.P50, st.P99: st.P50}
"""The reference's metric that corrects each figure. Its own p99 would add stalls, not speed."""
SAME_BUILD = ("library_sha256", "python")
"""The keys of the environment that must be equal for two runs' references to be compared."""
SAME_PATH = ("pattern", "via", "payload_bytes", "connections", "publishers")
"""The keys of the workload that must be equal too, for the reference at an offered rate."""
MEASURED_SHARE_MIN = 0.5
"""The part of a loss that must show without the correction, unless the threshold is less."""
PLATEAU_SHARE = 0.25
"""Two searches for the peak may end at different concurrencies, which can explain this loss."""
HANDLER_S_MIN = 20e-6
"""If the user's handler makes a message take this long, the concurrency explains no loss."""
TAIL_NOISE = 4.0
"""A sustained load is one sample, so its p99 has no interval. Between runs of the same code, it can
differ by this factor.
"""
DISTURBED_NOISE = 4.0
"""The further factor by which a p99 can differ if other programs disturbed it."""
DRIFT_MAX = 4.0
"""A machine changes the CPU time of a closed loop by less than this factor."""
SATURATION_SHARE = 0.5
"""Above this share of a capacity, a slower machine can explain any p99."""

Sustained = tuple[Window, Window]
"""The windows of a sustained load in A and in B."""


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
    stalled: float = 0.0
    """The p99 in µs that the stalls of B's machine can explain. The interval does not allow for
    stalls that go on throughout the run.
    """
    is_uncorrected: bool = False
    """Whether the runs have a reference, but none that they share under this load."""
    has_other_priority: bool = False
    """Whether this is a p99, and only one run had a high priority, which moves no other figure."""
    by_round: Estimate | None = None
    """With `--before`, the ratio with an interval from single rounds instead of generations."""

    def is_worse_than(self, threshold: float) -> bool:
        """Whether B is significantly worse than A, by more than the fraction `threshold`."""
        return self.ratio.excludes_one and self._exceeds(self.ratio.median, threshold)

    def may_be_worse_than(self, threshold: float) -> bool:
        """Whether a loss beyond `threshold` is significant, or has too few blocks to tell.

        The correction for drift understates a loss if the workload slows down less than the
        reference, so it is enough that the measured loss is beyond `threshold`.
        """
        ratio = self.ratio
        is_loss = self.loss(ratio.median) > 0 and (ratio.excludes_one or not ratio.has_verdict)
        worse_ratio = max(ratio.median, self.b / self.a, key=self.loss)
        return is_loss and self._exceeds(worse_ratio, threshold)

    def possible_loss(self, threshold: float) -> float:
        """Return the largest loss within the interval, or 0 if it is not beyond `threshold`."""
        worst = max(self.ratio.low, self.ratio.high, key=self.loss)
        return self.loss(worst) if self._exceeds(worst, threshold) else 0.0

    def _exceeds(self, ratio: float, threshold: float) -> bool:
        return self.loss(ratio) > threshold + self.allowance

    def is_confirmed(self, threshold: float, among: int) -> bool:
        """Whether a loss also shows without the correction for drift, and is more than chance."""
        needed = min(threshold, MEASURED_SHARE_MIN * self.loss(self.ratio.median))
        is_measured = self.loss(self.b / self.a) > needed
        return self.is_clear(among) and is_measured and self.b > self.stalled

    def is_clear(self, among: int) -> bool:
        """Whether the change is more than chance.

        One in 20 intervals misses, so this one is widened for being one `among` many (Bonferroni).
        A single start of the processes has no interval, only the range of its windows.
        """
        ratio = self.ratio
        widening = intervals.widening(ratio, among)
        half_width = math.log(ratio.high / ratio.low) / 2
        return ratio.generations > 1 and abs(math.log(ratio.median)) > widening * half_width

    def loss(self, ratio: float) -> float:
        """Return the fraction by which B is worse at this ratio B/A; negative for a gain."""
        return 1 - ratio if self.metric == st.THROUGHPUT else ratio - 1


@dataclass(frozen=True, slots=True)
class SustainedChange(Change):
    """The p99 under sustained load. The lower bound of `ratio` is B over what noise can explain."""

    def may_be_worse_than(self, threshold: float) -> bool:
        """Whether the measured rise is beyond `threshold`, which one sample cannot dismiss."""
        return self._exceeds(self.ratio.median, threshold)

    def possible_loss(self, threshold: float) -> float:  # noqa: ARG002
        """Return 0, since one sample has no interval."""
        return 0.0

    def is_confirmed(self, threshold: float, among: int) -> bool:  # noqa: ARG002
        """Whether the loss is more than chance. The bound for noise already allows for that."""
        return self.is_worse_than(threshold)


@dataclass(frozen=True, slots=True)
class StandIn(Change):
    """A throughput that is judged in place of a latency, and so as the time of a message."""

    def loss(self, ratio: float) -> float:
        """Return the fraction by which a message takes longer at this ratio of throughputs."""
        return 1 / ratio - 1


@dataclass(frozen=True, slots=True)
class Side:
    """One run's data for the workload and load that are being compared."""

    run: Run
    scene: Scene
    closed: Scene | None
    """The workload's closed loop."""
    has_peak: bool
    """Whether the closed loop's throughput is the workload's capacity."""

    def speeds(self, metric: str) -> dict[intervals.Round, float]:
        """The machine's speed by round: the reference's throughput, or its inverse cost."""
        if metric == st.THROUGHPUT:
            scene = self.closed
            exponent = 1
        else:
            scene = self.scene
            exponent = -1
        if scene is None:
            return {}
        values = metrics.by_round(scene.windows(self.run, REFERENCE.name), metric)
        return {round_key: value**exponent for round_key, value in values.items()}

    @property
    def rate(self) -> float:
        """The workload's lowest offered rate in this run, or 0."""
        rates = [
            window.rate_asked
            for window in self.run.rows
            if window.workload == self.scene.workload and window.rate_asked
        ]
        return min(rates, default=0.0)

    @property
    def path(self) -> list[object]:
        """The settings that shape the reference at an offered rate."""
        workload = origin.workload_description(self.run.manifest, self.scene.workload)
        settings = [workload.get(key) for key in SAME_PATH]
        return [self.run.scenario.emulated_rtt_s, *settings]

    def omits(self, variant: str, other: Side) -> bool:
        """Whether this run left out on purpose a variant that `other` has, which is no fault."""
        scenario = self.run.scenario
        # In 0.6.0, `--rate auto` offered each variant only the rates up to its ceiling.
        ceilings = scenario.ceilings.get(self.scene.workload, {})
        if (self.scene.rate or 0) > ceilings.get(variant, math.inf):
            return True
        if variant == GATEWAY_TLS and not scenario.targets:
            # Earlier releases could not measure it. They wrote no "advisory", not even an empty
            # one, which only the stored form shows.
            is_earlier_release = "advisory" not in self.run.manifest["scenario"]
            return is_earlier_release or variant in other.run.scenario.advisory
        if self.run.manifest["profile"] == BRIEF and other.run.manifest["profile"] != BRIEF:
            planned_kinds = {name.partition(":")[0] for name in scenario.variants}
            return variant.partition(":")[0] not in planned_kinds
        has_sidecar_core = BROKER_SIDECAR in scenario.cluster_placement
        return variant.startswith(st.PROXY_SIDECARS) and not has_sidecar_core

    def is_handler_bound(self, rate: float) -> bool:
        """Whether, at this throughput, the user's handler takes most of a message's time."""
        custom = self.run.scenario.custom
        return bool(custom.get("handler")) and rate * HANDLER_S_MIN <= 1

    def cpu_share(self, variant: str) -> float:
        """The CPU-bound fraction of a variant's time, which follows the machine's speed.

        The reference's server never waits, so on a busy machine it shows how much of a core there
        was to get.
        """
        if self.closed is None:
            return 1.0
        costs = self.closed.of(variant)
        if costs is None or costs.cores is None:
            return 1.0
        windows = self.closed.windows(self.run, REFERENCE.name)
        reference_cores = [st.cores(window, metrics.ON_SERVER) for window in windows]
        available_cores = fmean(reference_cores) if any(reference_cores) else 1.0
        server_share = (costs.server_cores or 0) / available_cores
        return min(1.0, max(costs.cores, server_share))

    def adjusted(self, variant: str, metric: str, gauge: str, exponent: float) -> Estimate | None:
        """Estimate a metric, corrected for the machine's speed at the time.

        The values from each start of the processes (generation) are multiplied by the reference
        echo's speed in that generation, by the metric `gauge` and raised to `exponent`.
        """
        by_generation: dict[int, list[float]] = {}
        for round_key, speed in self.speeds(gauge).items():
            by_generation.setdefault(round_key.generation, []).append(speed)
        factors = {
            generation: geometric_mean(speeds) ** exponent
            for generation, speeds in by_generation.items()
        }
        window_metric = st.SERVER_CPU if metric == st.CPU else metric
        windows = self.scene.windows(self.run, variant)
        values = {}
        for round_key, value in metrics.by_round(windows, window_metric).items():
            if round_key.generation in factors:
                values[round_key] = value * factors[round_key.generation]
        counts = metrics.counts(windows, window_metric, self.run.manifest)
        return intervals.pooled(values, counts) if counts else intervals.level(values)


def pair_scenes(runs: tuple[Run, Run], summaries: tuple[Summary, Summary]) -> Iterator[list[Side]]:
    """Pair the two runs' results by workload and offered rate, closed-loop results first.

    `--rate auto` also offers rates near saturation. They are left out, because there the machine's
    speed decides everything.
    """
    old_run, new_run = runs
    old_summary, new_summary = summaries
    new_scenes = {(scene.workload, scene.rate): scene for scene in new_summary.scenes}
    partners = workload_matching.match_workloads(old_run.manifest, new_run.manifest)
    for old_scene in sorted(old_summary.scenes, key=lambda scene: scene.load != "closed"):
        new_scene = new_scenes.get((partners.get(old_scene.workload, ""), old_scene.rate))
        if new_scene and not is_above_stated(old_summary, old_scene):
            yield [
                _build_side(old_run, old_summary, old_scene),
                _build_side(new_run, new_summary, new_scene),
            ]


def _build_side(run: Run, summary: Summary, scene: Scene) -> Side:
    sweep = sweep_of(summary, scene.workload)
    return Side(run, scene, sweep.closed, has_peak=sweep.is_capacity)


def is_above_stated(summary: Summary, scene: Scene) -> bool:
    """Whether `--rate auto` chose the scene's rate, above the one at which costs are compared.

    At such a rate, some variant has no idle time left.
    """
    if not (scene.rate and summary.scenario.is_rate_sweep):
        return False
    stated = sweep_of(summary, scene.workload).stated
    return stated is not None and scene.rate > (stated.rate or 0)


def _reference_workload(run: Run) -> dict[str, object]:
    """Describe a run's reference. It has no metadata, which older records state as empty hashes."""
    description = dict(run.scenario.reference or {})
    description.pop(METADATA_HASHES, None)
    return description


def without_reference(a: Run, b: Run) -> str | None:
    """Explain why the runs cannot be corrected for a change in machine speed; None if they can.

    The reference runs on ztransport and Python, so across builds the correction would hide a slower
    library.
    """
    reference = _reference_workload(a)
    old_environment = a.manifest["environment"]
    new_environment = b.manifest["environment"]
    if not reference or reference != _reference_workload(b):
        cause = "The runs have no reference in common"
    elif any(old_environment.get(key) != new_environment.get(key) for key in SAME_BUILD):
        cause = "The reference ran on different builds of ztransport or Python"
    else:
        return None
    return f"{cause}, so B vs A is uncorrected: it includes the drift of the machine."


def speed_ratio(sides: Sequence[Side], gauge: str) -> Estimate | None:
    """Estimate the machine's speed in B over that in A, by one metric of the reference."""
    old, new = sides
    old_speed = intervals.level(old.speeds(gauge))
    new_speed = intervals.level(new.speeds(gauge))
    if old_speed is None or new_speed is None:
        return None
    drift = intervals.quotient(new_speed, old_speed)
    if gauge == st.THROUGHPUT:
        return drift
    # One block may have a single window at a rate, whose noise would pass for an exact drift.
    if old.path == new.path and drift.generations > 1:
        return drift
    return None


def figure(costs: Costs, metric: str) -> Estimate | None:
    """A variant's figure for one of `METRICS`."""
    figures = {st.THROUGHPUT: costs.throughput, st.CPU: costs.server_cpu_us, st.P50: costs.p50_us}
    return figures.get(metric, costs.undisturbed_p99_us)


def metrics_of(scene: Scene) -> Sequence[str]:
    """The metrics that are compared under a scene's load."""
    if scene.load == "closed":
        return (st.THROUGHPUT,)
    return (st.P50, st.P99, st.CPU)


def compare_sides(
    title: str, sides: Sequence[Side], *, has_reference: bool, with_cpu: bool = False
) -> Iterator[Change]:
    """Compare each figure of one workload and load. `with_cpu` adds a closed loop's CPU time."""
    old, new = sides
    priorities_differ = old.scene.has_high_priority != new.scene.has_high_priority
    compared_metrics = list(metrics_of(old.scene))
    if with_cpu:
        compared_metrics.append(st.CPU)
    for before in old.scene.costs:
        after = new.scene.of(before.variant)
        if after is None:
            continue
        for metric in compared_metrics:
            old_figure = figure(before, metric)
            new_figure = figure(after, metric)
            if old_figure is None or new_figure is None:
                continue
            measured = intervals.quotient(new_figure, old_figure)
            ratio = measured
            is_corrected = has_reference and speed_ratio(sides, GAUGES[metric]) is not None
            if is_corrected:
                ratio = _without_drift(sides, before.variant, metric, measured)
            if with_cpu and metric == st.CPU:
                ratio = min(ratio, _with_any_drift(measured), key=_width)
            yield Change(
                title=title,
                variant=before.variant,
                metric=metric,
                a=old_figure.median,
                b=new_figure.median,
                ratio=ratio,
                allowance=_concurrency_allowance(sides, before, after),
                stalled=stalled_us(old_figure.median, after) if metric == st.P99 else 0.0,
                is_uncorrected=has_reference and not is_corrected,
                has_other_priority=priorities_differ and metric == st.P99,
            )


def _with_any_drift(measured: Estimate) -> Estimate:
    """Widen a ratio of CPU times by `DRIFT_MAX`.

    This interval can still be narrower than one that is corrected by a very noisy reference.
    """
    return replace(measured, low=measured.low / DRIFT_MAX, high=measured.high * DRIFT_MAX)


def _width(ratio: Estimate) -> float:
    return ratio.high / ratio.low


def stalled_us(before_us: float, after: Costs) -> float:
    """Return the p99 to which the stalls of B's machine could raise A's p99, `before_us`.

    The load generator's send delay shows how long the stalls are.
    """
    delay_us = after.send_delay_us.get(0.99) or 0.0
    p99_us = before_us + 2 * delay_us
    return p99_us * DISTURBED_NOISE if after.rough else p99_us


def _concurrency_allowance(sides: Sequence[Side], before: Costs, after: Costs) -> float:
    """Return the loss of throughput that the two runs' concurrencies can explain."""
    if before.in_flight is None or after.in_flight is None or before.in_flight == after.in_flight:
        return 0.0
    if not all(side.has_peak for side in sides):
        return math.inf  # Below the peak, the throughput follows the concurrency.
    if before.throughput and sides[0].is_handler_bound(before.throughput.median):
        return 0.0
    return PLATEAU_SHARE


def _without_drift(
    sides: Sequence[Side], variant: str, metric: str, measured: Estimate
) -> Estimate:
    """Correct a ratio for the machine's change in speed, which affects only CPU-bound time."""
    gauge = GAUGES[metric]
    cpu_share = 1.0 if metric == st.CPU else fmean(side.cpu_share(variant) for side in sides)
    if metric in metrics.SHARES and metric != gauge:
        # This percentile is corrected as a whole, by the drift between the runs.
        drift = speed_ratio(sides, gauge)
        return intervals.quotient(measured, drift.raised(-cpu_share)) if drift else measured
    # A faster machine raises a throughput, and lowers a time.
    exponent = -cpu_share if metric == st.THROUGHPUT else cpu_share
    old_figure = sides[0].adjusted(variant, metric, gauge, exponent)
    new_figure = sides[1].adjusted(variant, metric, gauge, exponent)
    if old_figure is None or new_figure is None:
        return measured
    return intervals.quotient(new_figure, old_figure)


def pair_sustained_loads(
    runs: tuple[Run, Run], summaries: tuple[Summary, Summary]
) -> Iterator[Sustained]:
    """Pair each sustained load of B with the one of A that is nearest, but not at a lower rate.

    A run puts the variant that it recommends under sustained load, so the two runs' variants may
    differ. They can still be compared, because they share their handler. Targets do not.
    """
    old_run, new_run = runs
    old_loads = [window for window in old_run.rows if window.is_sustained]
    new_loads = [window for window in new_run.rows if window.is_sustained]
    has_targets = bool(new_run.scenario.targets)
    partners = workload_matching.match_workloads(old_run.manifest, new_run.manifest)
    for after in new_loads:
        if _is_near_saturation(summaries[1], after):
            continue
        candidates = []
        for before in old_loads:
            is_same_workload = partners.get(before.workload) == after.workload
            if is_same_workload and before.rate >= after.rate:
                candidates.append(before)
        same_variant = [before for before in candidates if before.variant == after.variant]
        if same_variant or has_targets:
            candidates = same_variant
        if candidates:
            yield min(candidates, key=lambda window: window.rate), after


def _is_near_saturation(summary: Summary, window: Window) -> bool:
    """Whether `--rate auto` chose a window's rate, and that is close to the variant's capacity."""
    if not summary.scenario.is_rate_sweep:
        return False
    decision = decide(summary, sweep=sweep_of(summary, window.workload))
    capacity = decision.capacity.get(window.variant)
    if not capacity or not capacity.rate:
        return False
    return window.rate > SATURATION_SHARE * capacity.rate


def compare_sustained_loads(
    title: str, pair: Sustained, a: Summary, b: Summary
) -> Iterator[Change]:
    """Compare the p99 of two sustained loads, if both have one."""
    old_window, new_window = pair
    before = tails.pool_windows([old_window], a.manifest, a.limits)
    after = tails.pool_windows([new_window], b.manifest, b.limits)
    if not (before and after and before.p99_us and after.p99_us):
        return
    variant = new_window.variant
    short_us = _short_windows_p99_us(a, old_window.workload, new_window.rate, variant)
    # A's slowest request shows the stalls of its machine, and B's load generator those of B's.
    old_stall_us = before.slowest_us or 0
    send_delays = new_window.histogram("send_delay")
    new_stall_us = 2 * send_delays.value_at(1) / 1e3 if send_delays else 0
    noise_us = max(TAIL_NOISE * max(before.p99_us, short_us), old_stall_us, new_stall_us)
    if validity.is_disturbed(new_window):
        noise_us *= DISTURBED_NOISE
    rise = after.p99_us / before.p99_us
    ratio = Estimate(
        median=rise, low=after.p99_us / noise_us, high=rise * TAIL_NOISE, blocks=1, generations=1
    )
    yield SustainedChange(title, variant, st.P99, before.p99_us, after.p99_us, ratio)


def _short_windows_p99_us(summary: Summary, workload: str, rate: float, variant: str) -> float:
    """Return a variant's p99 in the interleaved windows at a rate; 0 if it is unknown."""
    for scene in summary.scenes:
        if scene.workload == workload and scene.rate == rate:
            costs = scene.of(variant)
            if costs and costs.overall:
                return costs.overall.p99_us or 0
    return 0
