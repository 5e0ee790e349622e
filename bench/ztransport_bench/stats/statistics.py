"""Summarises a run's measurements: CPU time by process role, and ratios with confidence intervals.

Every variant is compared with `plain` within each round (one measurement of each variant). Further
pairs separate the costs: `proxy-plain` to `plain` is the extra hop, `tls` to `plain` the encryption
in the process, `proxy-tls` to `proxy-plain` the encryption at the proxy, and `proxy-tls` or
`proxy-mesh` to `tls` the headline result. In a cluster, those proxies encrypt the same hop as
`gateway-tls`, and are compared with it too. The first A/A control (`plain-twin-1`) measures the
noise between equal variants. The second is used in no verdict, so it tests the verdicts for false
positives. External targets are compared with the first target instead of `plain`.

Statistics use the valid measurements. If a busy machine leaves too few, they use all measurements
without errors, and are labelled rough.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from statistics import median_low
from typing import Any

from ztransport_bench.host.placement import ROLES
from ztransport_bench.plan.variants import CONTROLS, EDGE, GATEWAY_TLS, REFERENCE
from ztransport_bench.record import Record, Run, histograms, validity
from ztransport_bench.record.histograms import Histogram
from ztransport_bench.record.limits import Limits, limits_of
from ztransport_bench.record.scenario import Scenario, scenario_of
from ztransport_bench.record.window import Window, responses_by_generation
from ztransport_bench.stats import (
    background_work,
    drift,
    follower_findings,
    intervals,
    machine_speed,
    metrics,
    missed_messages,
    staircase_steps,
    states,
    tails,
)
from ztransport_bench.stats.intervals import Estimate, Percentile
from ztransport_bench.stats.metrics import CPU, P50, P90, P99, SERVER_CPU, THROUGHPUT, cores, value
from ztransport_bench.stats.tails import Tail
from ztransport_bench.stats.terms import CARRIED, NOT_MEASURED

__all__ = [
    "CONTROL_1",
    "CONTROL_2",
    "CPU",
    "CRYPTO",
    "FLOOR",
    "HEADLINE",
    "HOP",
    "METRICS",
    "MTLS",
    "P50",
    "P90",
    "P99",
    "PLAIN",
    "PROXIED",
    "PROXY_MESH",
    "PROXY_MTLS",
    "PROXY_PLAIN",
    "PROXY_TLS",
    "ROLES",
    "SECOND_CONTROL",
    "SERVER_CPU",
    "THROUGHPUT",
    "TLS",
    "TOTAL",
    "Comparison",
    "Costs",
    "Scene",
    "Summary",
    "cores",
    "measured",
    "scene_key",
    "summarise",
    "value",
]

PLAIN = "plain"
CONTROL_1, CONTROL_2 = CONTROLS
TLS = "tls"
MTLS = "mtls"
PROXY_PLAIN = "proxy-plain:"
PROXY_TLS = "proxy-tls:"
PROXY_MESH = "proxy-mesh:"
PROXY_MTLS = "proxy-mtls:"
PROXY_SIDECARS = "proxy-sidecars:"

METRICS = {"open": (CPU, SERVER_CPU, P50, P90, P99), "closed": (CPU, SERVER_CPU, THROUGHPUT)}

# The kinds of comparison.
TOTAL = "total"  # a variant against the baseline
FLOOR = "noise floor"  # the first control against plaintext
SECOND_CONTROL = "second twin"  # against plaintext
HOP = "hop"  # a proxy without TLS against plaintext
CRYPTO = "crypto"  # TLS in the process against plaintext
PROXIED = "proxied crypto"  # a proxy with TLS against the same proxy without
HEADLINE = "headline"  # TLS at a proxy against TLS in the process
WITHOUT_BASELINE = "without baseline"  # a variant against the first, if the baseline is missing
_FIRST_HOP = "first hop"  # TLS at a proxy against TLS in the gateway

BLOCK_SHARE_MIN = 0.5
"""The fraction of a variant's blocks (repetitions) that must be usable. Of the default twelve, that
is the six that a verdict on significance needs.
"""


@dataclass(frozen=True, slots=True)
class Comparison:
    """The ratio of one metric between two variants, and whether it exceeds the noise."""

    kind: str
    metric: str
    over: str
    base: str
    ratio: Estimate
    verdict: str
    finding: str = intervals.INCONCLUSIVE

    @property
    def is_resolved(self) -> bool:
        """Whether the ratio is a statistically significant difference."""
        return self.verdict == intervals.RESOLVED

    @property
    def is_noise(self) -> bool:
        """Whether the ratio is too uncertain to be shown as a single number."""
        return intervals.is_noise(self.ratio, self.finding)

    @property
    def cost(self) -> str:
        """The finding for `over`: cheaper, tie, inconclusive or dearer."""
        exponent = -1 if self.metric == THROUGHPUT else 1
        return intervals.cost(self.finding, self.ratio.median**exponent)


@dataclass(frozen=True, slots=True)
class Costs:
    """The results of one variant for one workload under one load.

    CPU time is in µs per message: summed in `cpu_us`, and by role in `role_cpu_us`. Throughput is
    in messages per second. Latency percentiles are in µs, or None with too few samples.

    `invalid` counts windows by kind of reason; a window may have several. Of the measured `blocks`,
    `blocks_counted` have a usable window of both this variant and the baseline, if that was
    measured. `rough` results also use the windows that other load on the machine disturbed.

    `cores` is the CPU use of all roles, `server_cores` that of the server's side, and `limited_by`
    the bottleneck of a closed loop. Of the messages `offered` in all windows, some were `rejected`,
    some `failed`, and some were `unfinished` when the generator gave up on them. `statuses` counts
    the gRPC or HTTP statuses that are no success, by name.

    The `added_` figures are the paired differences from plaintext. In open loop, `overall` pools
    the interleaved windows with none left out, and `sustained` is the variant's sustained load. At
    high priority, the p99 of `overall` leaves out the disturbed windows.
    """

    variant: str
    rough: bool
    blocks: int
    blocks_counted: int
    valid: int
    invalid_windows: int
    invalid: dict[str, int]
    completed: int
    cpu_us: Estimate | None
    role_cpu_us: dict[str, float]
    throughput: Estimate | None
    response_us: dict[float, float | None]
    service_us: dict[float, float | None]
    cores: float | None = None
    server_cores: float | None = None
    server_is_saturated: bool = False
    generator_is_saturated: bool = False
    is_overloaded: bool = False
    limited_by: str | None = None
    in_flight: int | None = None
    bytes_per_second: float | None = None
    server_cpu_us: Estimate | None = None
    p50_us: Estimate | None = None
    p99_us: Estimate | None = None
    """The p99 of `overall`, which reports show, and by which short windows meet a budget."""
    undisturbed_p99_us: Estimate | None = None
    """The p99 without the windows that other programs disturbed, by which variants compare."""
    send_delay_us: dict[float, float | None] = field(default_factory=dict)
    offered: int = 0
    rejected: int = 0
    failed: int = 0
    unfinished: int = 0
    statuses: dict[str, int] = field(default_factory=dict)
    p90_us: Estimate | None = None
    added_server_cpu_us: Estimate | None = None
    added_p50_us: Estimate | None = None
    added_p90_us: Estimate | None = None
    overall: Tail | None = None
    sustained: Tail | None = None
    state: str = NOT_MEASURED
    """Carried, saturated, overloaded or not measured. Sustained load decides the overload."""
    followers_cpu_us: float | None = None
    """With several brokers, the part of the role "broker" that is not the first one's."""
    server_memory_bytes: int | None = None
    """The resident memory of the servers' side, as the median of the blocks."""
    is_behind: bool = False
    """Whether the short windows alone show an overload."""
    is_mostly_late: bool = False
    """Whether most windows ended behind schedule, for whatever cause."""

    @property
    def rejected_share(self) -> float:
        """The fraction of the offered messages that were rejected."""
        return self.rejected / max(1, self.offered)

    @property
    def is_thin(self) -> bool:
        """Whether fewer than half of this variant's repetitions can be paired with the baseline."""
        return self.blocks_counted < BLOCK_SHARE_MIN * self.blocks


@dataclass(frozen=True, slots=True)
class Scene:
    """The results of all variants for one workload, in closed loop or at one open-loop rate.

    `rate` is in messages per second. `floors` has the noise floor by metric, which comes from
    comparing two identical plaintext variants; it is None if they have too few repetitions.
    """

    workload: str
    title: str
    load: str
    rate: float | None
    costs: list[Costs]
    floors: dict[str, float | None]
    comparisons: list[Comparison]
    baseline: str = PLAIN
    """The variant that the others are compared with."""
    has_high_priority: bool = False
    """Whether a high priority kept other programs from the cores, so that p99s compare."""
    program: str = ""
    """The name of the program that `--command` starts; empty for any other server."""
    tls_owner: str = ""
    """The name of the server in "TLS in uvicorn"; empty if "the process" is clear enough."""
    is_http: bool = False
    offloads: list[Comparison] = field(default_factory=list)
    """In closed loop, the CPU time of the process that clients reach: behind each proxy that
    terminates TLS, divided by that with its own TLS."""
    drifting: Sequence[str] = ()
    """The variants whose cost had not settled. No comparison with one of them has a finding."""

    @property
    def noun(self) -> str:
        """What the tables of this load call the things that were sent."""
        return "requests" if self.program or self.is_http else "messages"

    @property
    def has_targets(self) -> bool:
        """Whether the variants are external endpoints."""
        return self.baseline != PLAIN

    @property
    def rough(self) -> bool:
        """Whether the machine was so busy that measurements disturbed by other load count too."""
        return any(costs.rough for costs in self.costs)

    @property
    def has_rough_cpu(self) -> bool:
        """Whether the CPU time is rough too. An open loop's late sends only raise its latency."""
        if not self.rough:
            return False
        if not self.rate:
            return True
        return any(validity.OF_OTHER_WORK & costs.invalid.keys() for costs in self.costs)

    def counts(self, window: Window) -> bool:
        """Whether the given measurement window is valid enough to enter these statistics."""
        return validity.counts(window, rough=self.rough) and window.is_in_round

    def windows(self, run: Run, variant: str | None = None) -> list[Window]:
        """Return the run's measurement windows for this workload and load.

        With `variant`, which may also name the reference echo, return only its usable ones.
        """
        key = (self.workload, self.load, self.rate)
        if variant is None:
            return [window for window in measured(run) if scene_key(window) == key]
        return [
            window
            for window in run.rows
            if window.variant == variant and scene_key(window) == key and self.counts(window)
        ]

    def of(self, variant: str) -> Costs | None:
        """The results of the named variant, or None if it was not measured."""
        for costs in self.costs:
            if costs.variant == variant:
                return costs
        return None

    def obstacle(self, *variants: str) -> str | None:
        """Return the state that keeps these variants' costs from being compared, if any.

        A full core caps the CPU time, and its queues make the latency depend on a window's length.
        """
        for variant in variants:
            costs = self.of(variant)
            if costs is None:
                return NOT_MEASURED
            if costs.state != CARRIED:
                return costs.state
        return None

    def between(self, over: str, base: str, metric: str) -> Comparison | None:
        """Return the ratio over/base of one metric; None unless both variants were measured."""
        for comparison in self.comparisons:
            if comparison.over == over and comparison.base == base and comparison.metric == metric:
                return comparison
        return None

    def find(self, kind: str, metric: str) -> list[Comparison]:
        """Return the comparisons of one kind, such as `HOP`, for one metric, in variant order."""
        return [
            comparison
            for comparison in self.comparisons
            if comparison.kind == kind and comparison.metric == metric
        ]


@dataclass(frozen=True)
class Summary:
    """The statistics of a whole run, from which every report is made.

    `windows` counts the interleaved windows, of which some were `invalid`, `disturbed` by other
    work or `throttled` by a CPU quota. `cut` describes any damage to the record.
    """

    manifest: Record
    scenes: list[Scene]
    windows: int
    invalid: int
    cut: str | None
    disturbed: int = 0
    throttled: int = 0
    steps: list[staircase_steps.Step] = field(default_factory=list)
    """The windows of the search for each variant's capacity."""
    sustained_loads: list[Scene] = field(default_factory=list)
    """The sustained loads at rates that no scene has, each for one variant."""
    background_share: float = 0.0
    """The part of the user's server's CPU time that fell between windows; 0 if that is ordinary."""
    windows_with_other_load: int = 0
    """The number of windows with much load of other programs, whether they are valid or not."""
    unanswered: tuple[str, ...] = ()
    """The targets that have answered or acknowledged no call."""
    swing: float = 1.0
    """The machine's speed at its 90th percentile, divided by that at its 10th."""
    followers: follower_findings.Findings = field(default_factory=follower_findings.Findings)
    limits: Limits = field(default_factory=Limits)
    new_connections: list[Window] = field(default_factory=list)
    """The windows of new connections, which only the break-even uses."""

    @cached_property
    def scenario(self) -> Scenario:
        """The experiment that the manifest describes."""
        return scenario_of(self.manifest)

    @property
    def all_scenes(self) -> list[Scene]:
        """The scenes, and among them each sustained load at a rate of its own."""
        workloads = self.scenario.workloads
        return sorted(
            [*self.scenes, *self.sustained_loads],
            key=lambda scene: _scene_order(workloads, scene.workload, scene.load, scene.rate),
        )


def summarise(run: Run, limits: Limits | None = None) -> Summary:
    """Compute a run's statistics, by default under its own limits.

    Raises BenchError if a stored histogram is corrupt.
    """
    limits = limits or limits_of(run.manifest)
    scenario = run.scenario
    windows = measured(run)
    by_scene: dict[tuple[str, str, float | None], list[Window]] = {}
    for window in windows:
        by_scene.setdefault(scene_key(window), []).append(window)
    keys = sorted(by_scene, key=lambda key: _scene_order(scenario.workloads, *key))
    scenes = [_summarise_scene(run, by_scene[key], limits) for key in keys]
    if drifting := drift.variants(run.manifest, windows):
        scenes = [_with_drift(scene, drifting) for scene in scenes]
    disturbed = sum(_is_disturbed(window, run.manifest, scenario) for window in windows)

    # A sustained load at a scene's rate is part of that scene. Any other gets its own.
    sustained_loads = [
        _summarise_sustained_load(run, window, limits)
        for window in run.rows
        if window.is_sustained and scene_key(window) not in by_scene
    ]

    return Summary(
        manifest=run.manifest,
        scenes=_with_states(scenes, run.manifest),
        windows=len(windows),
        invalid=sum(not validity.counts(window, rough=False) for window in windows),
        cut=run.cut,
        disturbed=disturbed,
        throttled=sum(validity.is_throttled(window) for window in windows),
        sustained_loads=_with_states(sustained_loads, run.manifest),
        background_share=background_work.background_share(run.rows, run.manifest),
        steps=staircase_steps.steps_of(run),
        windows_with_other_load=sum(
            (window.foreign_share or 0) > validity.FOREIGN_SHARE_MAX for window in windows
        ),
        unanswered=_list_unanswered(run.rows),
        swing=machine_speed.swing(run.rows),
        followers=follower_findings.summarise_followers(run.rows),
        limits=limits,
        new_connections=[window for window in run.rows if window.has_new_connections],
    )


def _list_unanswered(windows: Sequence[Window]) -> tuple[str, ...]:
    answered = {window.variant for window in windows if window.count and window.is_answered}
    silent = {window.variant for window in windows if not window.is_answered}
    return tuple(sorted(silent - answered))


def _with_states(scenes: list[Scene], manifest: Record) -> list[Scene]:
    """Fill in the state of each variant in each scene."""
    peaks = {}
    for scene in scenes:
        if not scene.rate:
            for costs in scene.costs:
                peaks[scene.workload, costs.variant] = costs.throughput
    judged_scenes = []
    for scene in scenes:
        judged_costs = []
        for costs in scene.costs:
            peak = peaks.get((scene.workload, costs.variant))
            judged_costs.append(_with_state(costs, scene, peak, manifest))
        judged_scenes.append(replace(scene, costs=judged_costs))
    return judged_scenes


def _with_state(costs: Costs, scene: Scene, peak: Estimate | None, manifest: Record) -> Costs:
    """Judge whether a variant carried a scene's load. `peak` is its closed-loop throughput."""
    if not (scene.rate and costs.overall):  # A closed loop offers only what the server carries.
        return replace(costs, state=CARRIED if costs.completed else NOT_MEASURED)
    if (costs.sustained or costs.overall).has_lost_server:
        return replace(costs, state=NOT_MEASURED, is_overloaded=False)
    share_of_peak = scene.rate / peak.median if peak else 0.0
    cpu_us = costs.server_cpu_us.median if costs.server_cpu_us else 0.0
    lacks_cpu = states.lacks_cpu(scene.rate * cpu_us / 1e6, scene.workload, manifest)
    falls_behind = states.falls_behind(
        costs.overall, share_of_peak, is_mostly_late=costs.is_mostly_late, lacks_cpu=lacks_cpu
    )
    exceeds_peak = states.exceeds_peak(share_of_peak, scene.workload, manifest["scenario"])
    is_behind = falls_behind or exceeds_peak
    # A sustained load overrules the short windows.
    is_overloaded = costs.sustained.is_overloaded if costs.sustained else is_behind
    state = states.classify(
        is_overloaded=is_overloaded,
        is_measured=costs.completed > 0,
        is_full=lacks_cpu or costs.server_is_saturated,
    )
    return replace(costs, state=state, is_overloaded=is_overloaded, is_behind=is_behind)


def measured(run: Run) -> list[Window]:
    """Return a run's interleaved windows, except those of the echo that tracks machine speed."""
    return [
        window for window in run.rows if window.is_in_round and window.variant != REFERENCE.name
    ]


def scene_key(window: Window) -> tuple[str, str, float | None]:
    """Return the key that groups measurements into a `Scene`: workload, load and offered rate."""
    return window.workload, window.load, window.rate_asked


def _scene_order(
    workloads: Sequence[str], workload: str, load: str, rate: float | None
) -> tuple[Any, ...]:
    """Sort by workload, and within one by ascending rate, with the closed loop last."""
    return _sort_key(workloads, workload), load != "open", rate or 0


class TargetName(str):
    """Marks the name "gateway-tls" as that of a user's target, and not of the built-in variant.

    Users could give a target this name before the variant existed. Reports look up a display name
    by the variant's name alone, and would call such a target by the variant's display name. So
    they test for this type, and then show the name as it is.

    The mark survives as a key or a field. Formatting, slicing or JSON gives a plain `str`.
    """

    __slots__ = ()


def _order_variants(names: Collection[str], scenario: Scenario) -> list[str]:
    """Sort variants as planned, and mark a target that is named like a variant."""
    ordered = sorted(names, key=lambda name: _sort_key(scenario.variants, name))
    if scenario.targets:
        return [TargetName(name) if name == GATEWAY_TLS else name for name in ordered]
    # TLS in the gateway comes last, so that the other rows keep their places without it.
    return sorted(ordered, key=lambda name: name == GATEWAY_TLS)


def _summarise_scene(run: Run, windows: Sequence[Window], limits: Limits) -> Scene:
    """Summarise the measurements of one workload under one load.

    Disturbed windows are used too if a variant has too few blocks without them, and more with them.
    """
    scenario = run.scenario
    workload, load, rate = scene_key(windows[0])
    baseline = scenario.variants[0] if scenario.targets else PLAIN
    variants = _order_variants({window.variant for window in windows}, scenario)
    by_variant: dict[str, list[Window]] = {variant: [] for variant in variants}
    for window in windows:
        by_variant[window.variant].append(window)

    valid_blocks = _count_usable_blocks(by_variant, baseline, rough=False)
    rough_blocks = _count_usable_blocks(by_variant, baseline, rough=True)
    is_rough = False
    for variant in variants:
        lacks_blocks = _lacks_blocks(valid_blocks[variant], _count_blocks(by_variant[variant]))
        if lacks_blocks and rough_blocks[variant] > valid_blocks[variant]:
            is_rough = True
        # If the baseline has failed, no block is usable either way. But a variant without any
        # window would look as if it had failed too.
        if _has_only_disturbed_windows(by_variant[variant]):
            is_rough = True
    usable_blocks = rough_blocks if is_rough else valid_blocks

    generations = sorted({window.generation for window in windows})
    rows = {
        variant: Row(by_variant[variant], generations, run.manifest, rough=is_rough)
        for variant in variants
    }

    comparisons: list[Comparison] = []
    floors: dict[str, float | None] = {}
    has_control = CONTROL_1 in rows and PLAIN in rows
    for metric in METRICS[load]:
        control = rows[CONTROL_1].over(rows[PLAIN], metric) if has_control else None
        floors[metric] = intervals.noise_floor(control)
        comparisons += _compare_variants(metric, rows, baseline, control)

    all_costs = []
    for variant, row in rows.items():
        baseline_row = rows.get(baseline, row)
        sustained_loads = _find_sustained_loads(run, like=by_variant[variant][0])
        blocks = usable_blocks[variant]
        all_costs.append(row.costs(variant, baseline_row, blocks, sustained_loads, limits))

    title = scenario.titles.get(workload, workload)
    is_raised = all(window.high_priority for window in windows)
    scene = Scene(workload, title, load, rate, all_costs, floors, comparisons, baseline, is_raised)
    return replace(
        scene,
        costs=[_with_additions(scene, costs) for costs in all_costs],
        program=scenario.program,
        tls_owner=scenario.tls_owner,
        is_http=scenario.is_http,
        offloads=[] if rate or scenario.targets else list(_compare_offloads(rows)),
    )


def _with_drift(scene: Scene, drifting: Sequence[str]) -> Scene:
    """Withdraw the findings on variants whose cost had not settled."""

    def withdrawn(comparison: Comparison) -> Comparison:
        if comparison.over not in drifting and comparison.base not in drifting:
            return comparison
        verdict = intervals.NOT_RESOLVED if comparison.ratio.has_verdict else intervals.TOO_FEW
        return replace(comparison, verdict=verdict, finding=intervals.INCONCLUSIVE)

    return replace(
        scene,
        drifting=drifting,
        comparisons=list(map(withdrawn, scene.comparisons)),
        offloads=list(map(withdrawn, scene.offloads)),
    )


def _summarise_sustained_load(run: Run, window: Window, limits: Limits) -> Scene:
    """Summarise a sustained load as a scene with one variant and one window."""
    # The run's windows are left out, or this one would be found in them and counted twice.
    scene = _summarise_scene(replace(run, windows=[]), [window], limits)
    # `p99_us` is that of short windows, and there were none at this rate.
    all_costs = [replace(costs, sustained=costs.overall, p99_us=None) for costs in scene.costs]
    return replace(scene, costs=all_costs)


def _find_sustained_loads(run: Run, like: Window) -> list[Window]:
    """Return the sustained loads with the variant, workload and rate of the window `like`."""
    key = scene_key(like)
    loads = (window for window in run.rows if window.is_sustained)
    return [load for load in loads if load.variant == like.variant and scene_key(load) == key]


def _with_additions(scene: Scene, costs: Costs) -> Costs:
    """Fill in the CPU time and latency that a variant adds to plaintext."""
    plain = scene.of(PLAIN)
    if plain is None:
        return costs

    def added_to(base: Estimate | None, metric: str) -> Estimate | None:
        comparison = scene.between(costs.variant, PLAIN, metric)
        if comparison is None or base is None:
            return None
        return intervals.difference(comparison.ratio, base)

    # At a rate at which plaintext fills the core, every variant uses the same CPU time.
    is_full = scene.rate and plain.server_is_saturated
    return replace(
        costs,
        added_server_cpu_us=None if is_full else added_to(plain.server_cpu_us, SERVER_CPU),
        added_p50_us=added_to(plain.p50_us, P50),
        added_p90_us=added_to(plain.p90_us, P90),
    )


def _is_disturbed(window: Window, manifest: Record, scenario: Scenario) -> bool:
    # Late sends would make a quiet machine look busy: the user's client is late by its own work,
    # and `--rate auto` offers too much on purpose.
    explains_late_sends = bool(scenario.client)
    if scenario.is_rate_sweep and window.rate_asked and window.count:
        explains_late_sends |= metrics.is_overloaded([window], manifest)
    return validity.is_disturbed(window, ignores_late_sends=explains_late_sends)


def _count_usable_blocks(
    by_variant: Mapping[str, Sequence[Window]], baseline: str, *, rough: bool
) -> dict[str, int]:
    """Count each variant's usable blocks (repetitions of the experiment).

    A block is usable if one of its rounds has a usable measurement of both the variant and the
    baseline, so that they can be paired.
    """
    usable_rounds = {}
    for variant, windows in by_variant.items():
        usable_rounds[variant] = {
            metrics.round_of(window) for window in windows if validity.counts(window, rough=rough)
        }
    blocks = {}
    for variant, rounds in usable_rounds.items():
        paired_rounds = rounds & usable_rounds.get(baseline, rounds)
        blocks[variant] = len({round_key.block for round_key in paired_rounds})
    return blocks


def _has_only_disturbed_windows(windows: Sequence[Window]) -> bool:
    """Whether a variant has windows without errors, but other work has disturbed each of them."""
    if any(validity.counts(window, rough=False) for window in windows):
        return False
    return any(validity.counts(window, rough=True) for window in windows)


def _count_blocks(windows: Sequence[Window]) -> int:
    return len({window.block for window in windows})


def _lacks_blocks(usable: int, blocks: int) -> bool:
    """Whether most blocks are unusable, or so many that a verdict is no longer possible."""
    return usable < BLOCK_SHARE_MIN * blocks or usable < intervals.BLOCKS_MIN <= blocks


def _compare_variants(
    metric: str, rows: Mapping[str, Row], baseline: str, control: Estimate | None
) -> Iterator[Comparison]:
    for kind, over, base in _pairs_to_compare(list(rows), baseline):
        ratio = rows[over].over(rows[base], metric)
        if ratio is not None:
            verdict = intervals.verdict(ratio, control)
            finding = intervals.finding(ratio, control)
            yield Comparison(kind, metric, over, base, ratio, verdict, finding)


def _compare_offloads(rows: Mapping[str, Row]) -> Iterator[Comparison]:
    """Compare the work of the process that would terminate TLS, with a proxy and without."""
    own_tls = next((name for name in (GATEWAY_TLS, TLS) if name in rows), None)
    if own_tls is None:
        return
    role = "gateway" if rows[own_tls].mean("gateway") else "broker"
    control = (
        rows[CONTROL_1].over(rows[PLAIN], role) if CONTROL_1 in rows and PLAIN in rows else None
    )
    for name, row in rows.items():
        if name.startswith(PROXY_TLS) and (ratio := row.over(rows[own_tls], role)):
            verdict = intervals.verdict(ratio, control)
            finding = intervals.finding(ratio, control)
            yield Comparison(HEADLINE, role, name, own_tls, ratio, verdict, finding)


def _pairs_to_compare(variants: Sequence[str], baseline: str) -> list[tuple[str, str, str]]:
    """List (kind, numerator, denominator) for each pair of measured variants to compare."""
    control_kinds = {CONTROL_1: FLOOR, CONTROL_2: SECOND_CONTROL}
    pairs = [
        (control_kinds.get(name, TOTAL), name, baseline) for name in variants if name != baseline
    ]
    if baseline not in variants:  # Any two variants are then compared through the first.
        pairs += [(WITHOUT_BASELINE, name, variants[0]) for name in variants[1:]]
    pairs.append((CRYPTO, TLS, PLAIN))
    pairs.append((CRYPTO, MTLS, PLAIN))
    for name in variants:
        if name.startswith(PROXY_PLAIN):
            pairs.append((HOP, name, PLAIN))
        elif name.startswith((PROXY_TLS, PROXY_MESH, PROXY_MTLS)):
            proxy = name.partition(":")[2]
            in_process = MTLS if name.startswith(PROXY_MTLS) else TLS
            pairs.append((PROXIED, name, PROXY_PLAIN + proxy))
            pairs.append((HEADLINE, name, in_process))
            pairs.append((_FIRST_HOP, name, GATEWAY_TLS))
        elif name == EDGE or name.startswith(PROXY_SIDECARS):
            pairs.append((HEADLINE, name, TLS))
    return [
        (kind, over, base) for kind, over, base in pairs if over in variants and base in variants
    ]


class Row:
    """The measurements of one variant for one workload and load, and their statistics."""

    def __init__(
        self,
        windows: Sequence[Window],
        generations: Sequence[int],
        manifest: Record,
        *,
        rough: bool,
    ) -> None:
        """Take a variant's windows. Rows that are compared must have the same `generations`."""
        self._windows = windows
        self._manifest = manifest
        self._rough = rough
        used = [window for window in windows if validity.counts(window, rough=rough)]
        self._used = used

        averaged = (CPU, SERVER_CPU, THROUGHPUT, *ROLES)
        self._values = {metric: metrics.by_round(used, metric) for metric in averaged}
        self._counts = {metric: metrics.counts(used, metric, manifest) for metric in averaged}

        responses = responses_by_generation(used, generations)
        self._response = histograms.merged(responses)
        shares = list(metrics.SHARES.values()) if windows[0].load == "open" else []
        by_share = intervals.percentiles(responses, shares, _count_blocks(used), manifest["seed"])
        self.latencies: dict[str, Percentile] = {
            metric: by_share[share] for metric, share in metrics.SHARES.items() if share in by_share
        }

    def over(self, base: Row, metric: str) -> Estimate | None:
        """Return this variant's ratio to another; None if either lacks the metric."""
        if metric in metrics.SHARES:
            if metric not in self.latencies or metric not in base.latencies:
                return None
            return self.latencies[metric].over(base.latencies[metric]).estimate()
        values = self._values[metric]
        counts = self._counts[metric]
        base_values = base._values[metric]
        base_counts = base._counts[metric]
        if counts and base_counts:
            return intervals.pooled(values, counts, base_values, base_counts)
        return intervals.ratio(values, base_values)

    def mean(self, metric: str) -> Estimate | None:
        """Estimate a CPU time or the throughput from this variant's windows alone."""
        values = self._values[metric]
        counts = self._counts[metric]
        return intervals.pooled(values, counts) if counts else intervals.level(values)

    def _paired_mean(self, metric: str, baseline: Row) -> Estimate | None:
        """Estimate a metric as the baseline's mean times this variant's ratio to it.

        The two printed figures then divide to the printed ratio, even if some measurements have no
        counterpart to pair with.
        """
        mean = self.mean(metric)
        baseline_mean = baseline.mean(metric)
        if mean is None or baseline_mean is None:
            return mean
        ratio = self.over(baseline, metric)
        if ratio is None:
            return mean
        return mean.scaled(baseline_mean.median * ratio.median / mean.median)

    def _pool_windows(self, limits: Limits) -> Tail | None:
        """Pool all windows. At high priority, the p99 leaves out the disturbed ones."""
        tail = tails.pool_windows(self._windows, self._manifest, limits)
        if tail is None or not all(window.high_priority for window in self._windows):
            return tail
        if p99 := self.latencies.get(P99):
            return replace(tail, p99_us=p99.value, p99_interval=p99.estimate())
        return replace(tail, p99_interval=None)

    def costs(
        self,
        variant: str,
        baseline: Row,
        blocks_counted: int,
        sustained_loads: Sequence[Window],
        limits: Limits,
    ) -> Costs:
        """Compute this variant's results. `baseline` is plaintext's row, if that was measured."""
        windows = self._windows
        used = self._used
        invalid = [window for window in windows if not validity.counts(window, rough=False)]
        means = {metric: self._paired_mean(metric, baseline) for metric in self._values}
        role_cpu_us = {role: mean.median for role in ROLES if (mean := means[role])}
        completed = sum(window.count for window in used)

        throughput = means[THROUGHPUT]
        bytes_per_second = None
        if throughput and used[0].bytes is not None:
            total_bytes = sum(window.bytes or 0 for window in used)
            bytes_per_message = total_bytes / max(1, completed)
            bytes_per_second = throughput.median * bytes_per_message

        followers_cpu_us = None
        if "broker" in role_cpu_us and (followers_share := follower_findings.cpu_share(used)):
            followers_cpu_us = followers_share * role_cpu_us["broker"]

        latencies = {metric: latency.estimate() for metric, latency in self.latencies.items()}
        all_windows = missed_messages.with_continuations([*windows, *sustained_loads])
        outcomes = metrics.outcomes(all_windows)
        overall = self._pool_windows(limits)
        utilisation = metrics.utilisation(used, self._manifest) if used else {}

        if windows[0].load == "closed":  # A closed loop has no send delay.
            service = self._response
            send_delay = None
        else:
            service = _merge_histograms(used, "service")
            send_delay = _merge_histograms(used, "send_delay")

        return Costs(
            variant=variant,
            rough=self._rough,
            blocks=_count_blocks(windows),
            blocks_counted=blocks_counted,
            valid=len(windows) - len(invalid),
            invalid_windows=len(invalid),
            invalid=_count_by_reason(invalid),
            completed=completed,
            cpu_us=means[CPU],
            server_cpu_us=means[SERVER_CPU],
            role_cpu_us=role_cpu_us,
            followers_cpu_us=followers_cpu_us,
            server_memory_bytes=_median_memory_bytes(windows),
            throughput=throughput,
            bytes_per_second=bytes_per_second,
            in_flight=windows[0].in_flight,
            p50_us=latencies.get(P50),
            p90_us=latencies.get(P90),
            p99_us=overall.p99_interval if overall else None,
            undisturbed_p99_us=latencies.get(P99),
            response_us=_percentiles_us(self._response),
            service_us=_percentiles_us(service),
            send_delay_us=_percentiles_us(send_delay),
            overall=overall,
            sustained=tails.pool_windows(sustained_loads, self._manifest, limits),
            is_mostly_late=utilisation.get("is_overloaded", False),
            **outcomes,
            **utilisation,
        )


def _median_memory_bytes(windows: Sequence[Window]) -> int | None:
    """Return the median memory. Disturbed windows count, but one with errors may lack a process."""
    usable = [window for window in windows if validity.counts(window, rough=True)]
    sizes = [window.server_memory_bytes for window in usable if window.server_memory_bytes]
    return median_low(sizes) if sizes else None


def _count_by_reason(windows: Sequence[Window]) -> dict[str, int]:
    """Count the windows with each kind of reason, in the order in which the kinds first occur."""
    counts = Counter[str]()
    for window in windows:
        kinds = [reason.partition(":")[0] for reason in window.reasons]
        for kind in dict.fromkeys(kinds):
            counts[kind] += 1
    return dict(counts)


def _merge_histograms(windows: Sequence[Window], kind: str) -> Histogram | None:
    return histograms.merged(window.histogram(kind) for window in windows)


def _percentiles_us(histogram: Histogram | None) -> dict[float, float | None]:
    return {share: histograms.percentile_us(histogram, share) for share in histograms.PERCENTILES}


def _sort_key(order: Sequence[str], name: str) -> tuple[int, str]:
    """Sort names as in `order`, and those that it lacks alphabetically after them."""
    return (order.index(name) if name in order else len(order), name)
