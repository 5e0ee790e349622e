"""Groups a workload's results across loads, and selects those that the summary reports.

A `Summary` has one scene for each workload and load. But to choose a variant, one needs a workload
under all its loads: the closed loop for the peak throughput, each open-loop rate for latency and
CPU time, and the staircase and the sustained loads if the run had them. A `Sweep` holds those,
with the facts about the run that the decision and the reports need.

A summary has little room, so this module also selects what it shows:

- The workload: `main_sweep` prefers small requests.
- The rate: `sweep_of` states the highest that all variants carry, so that their costs compare.
- The variants: of several proxies, `Sweep.best` keeps the fastest of each kind.

Nothing here judges a variant against a budget. That begins in `rate_trials`.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace

from ztransport_bench.plan.targets import SCHEMES
from ztransport_bench.plan.variants import CONTROLS, EDGE, GATEWAY_TLS, PLAIN, VARIANTS
from ztransport_bench.record import recorded_cores
from ztransport_bench.record.scenario import Scenario
from ztransport_bench.record.window import Window
from ztransport_bench.stats import intervals, staircase_steps
from ztransport_bench.stats import statistics as st
from ztransport_bench.stats.statistics import Comparison, Costs, Scene, Summary

__all__ = ["MANY_CLIENTS", "Sweep", "grpc_scene", "main_sweep", "paired", "sweep_of", "tail_metric"]

MANY_CLIENTS = "connections-64-x1"
"""The workload that earlier default runs lead with."""
CLUSTER_ECHO = "cluster-echo"
CLUSTER_JSON = "cluster-json"
CLUSTER_LARGE = "cluster-64k"
CLUSTER_PUBLISH = "cluster-publish"
CLUSTER_DEEP = "cluster-echo-x1024"
CLUSTER_REPLICATED = "cluster-replicated"
CONNECT = "connect-128"
MAIN_WORKLOADS = ("request-128", "request-128-x64")
BRIEF = "brief"
"""The profile of `make bench`."""
COLUMNS_MAX = 4
EVERY_HOP = "every hop"
FIRST_HOP = "first hop only"
"""The two choices of a cluster, by what their variants encrypt."""


@dataclass(frozen=True, slots=True)
class Sweep:
    """One workload's results under all loads.

    `closed` has the closed-loop results, `rates` those at each open-loop rate, and `stated` those
    at the one rate that the summary shows.
    """

    title: str
    closed: Scene | None
    rates: list[Scene]
    stated: Scene | None
    is_capacity: bool = False
    """Whether raising the concurrency gained no throughput, so the closed loop shows its peak."""
    proxy_shares_core: bool = True
    """Whether the server's proxy ran on the server's core."""
    has_targets: bool = False
    """Whether the variants are external endpoints."""
    plaintext_baselines: Sequence[str] = ()
    """The targets without TLS, if another has it. They are judged, but never recommended."""
    has_cpu_times: bool = True
    """Whether every variant's CPU time is known. That of a target needs its `pid`."""
    client: str = ""
    """The name of the user's client, if that made the load."""
    workload: str = ""
    is_cluster: bool = False
    is_echo: bool = False
    has_users_code: bool = False
    """Whether the user's handler, client or targets took part."""
    cores: int = 1
    """The number of cores that the servers had, without any that only a proxy had."""
    has_gateway: bool = False
    is_publishing: bool = False
    """Whether a latency is the time from publishing to delivery."""
    budget_s: float | None = None
    """The run's budget for the p99."""
    sustained_loads: list[Scene] = field(default_factory=list)
    """The sustained loads at other rates than those of `rates`."""
    steps: list[staircase_steps.Step] = field(default_factory=list)
    """The windows of the staircase, with which `--rate auto` searches for capacity."""
    searched_s: float | None = None
    """The budget that the staircase followed."""
    rates_asked: int = 0
    """The number of rates that the user gave, or that `--rate auto` chose."""
    rejected_max: float | None = None
    """The share of rejections that the user allows."""
    advisory: Sequence[str] = ()
    """The variants that inform the advice, but that no verdict is about."""
    program: str = ""
    """The name of the program that `--command` starts; empty for any other server."""
    tls_owner: str = ""
    """The name of the server in "TLS in uvicorn"; empty if "the process" is clear enough."""
    is_http: bool = False
    new_connections: list[Window] = field(default_factory=list)
    """The windows of new connections, for the break-even."""

    @property
    def is_searched(self) -> bool:
        """Whether a staircase searched for the capacity within this very budget."""
        return bool(self.steps) and self.budget_s == self.searched_s

    @property
    def is_looser(self) -> bool:
        """Whether the budget is looser than the one that the staircase followed."""
        return (self.budget_s or math.inf) > (self.searched_s or math.inf)

    @property
    def asks_capacity(self) -> bool:
        """Whether a run asks how much load fits: with several rates, or a budget and no rate."""
        if self.steps:
            return True
        if len(self.rates) < 2:
            return False
        if self.rates_asked:
            return self.rates_asked > 1
        return self.budget_s is not None

    @property
    def baseline(self) -> str:
        """The variant that the others are compared with: plaintext, or the first target."""
        return self.variants[0] if self.has_targets and self.variants else st.PLAIN

    @property
    def noun(self) -> str:
        """What the reports call the things that were sent."""
        is_calling = (
            self.is_cluster or self.is_http or self.program or self.workload == MANY_CLIENTS
        )
        return "requests" if is_calling and not self.is_publishing else "messages"

    @property
    def singular_noun(self) -> str:
        """The singular of `noun`."""
        return self.noun.removesuffix("s")

    @property
    def variants(self) -> list[str]:
        """The names of all variants that were measured under any load."""
        scenes = [self.closed, *self.rates] if self.closed else self.rates
        names = [costs.variant for scene in scenes for costs in scene.costs]
        return list(dict.fromkeys(names))

    @property
    def proxies(self) -> tuple[str | None, str | None]:
        """The names of the fastest variant with TLS at one proxy, and between two proxies."""
        return self.best(st.PROXY_TLS), self.best(st.PROXY_MTLS) or self.best(st.PROXY_MESH)

    @property
    def mesh(self) -> str | None:
        """The name of the fastest variant with sidecars."""
        return self.best(st.PROXY_SIDECARS)

    @property
    def main_encrypted(self) -> str | None:
        """The variant that stands for the cost of TLS: the simplest of the most encrypted."""
        preferred = (st.TLS, st.MTLS, self.mesh, GATEWAY_TLS, *self.proxies, EDGE)
        measured = [name for name in preferred if name and name in self.variants]
        return measured[0] if measured and not self.has_targets else None

    def is_encrypted(self, variant: str) -> bool:
        """Whether a variant is known to have a TLS hop."""
        return not self.has_targets and variant in VARIANTS and VARIANTS[variant].is_encrypted

    def candidates(self, variants: Sequence[str]) -> list[str]:
        """Keep the variants that a verdict is about: the encrypted ones, if there are any."""
        judged = [name for name in variants if name not in self.advisory]
        encrypted = [name for name in judged if self.is_encrypted(name)]
        return encrypted or judged

    def has_plaintext_inside(self, variant: str) -> bool:
        """Whether an encrypted variant leaves the hop from gateway to broker in plaintext."""
        if not (self.has_gateway and self.is_encrypted(variant)):
            return False
        path = replace(VARIANTS[variant], is_cluster=self.is_cluster)
        return path.behind_gateway == PLAIN and not path.has_sidecars

    @property
    def has_two_choices(self) -> bool:
        """Whether TLS in the gateway was measured, and a variant that encrypts every hop."""
        choices = {name: self.choice_of(name) for name in self.variants}
        return choices.get(GATEWAY_TLS) == FIRST_HOP and EVERY_HOP in choices.values()

    def choice_of(self, variant: str) -> str:
        """Name the choice that a variant of a cluster belongs to; empty for any other."""
        if not (self.is_cluster and self.is_encrypted(variant)):
            return ""
        return FIRST_HOP if self.has_plaintext_inside(variant) else EVERY_HOP

    def by_choice(self, variants: Iterable[str]) -> list[str]:
        """Put the variants of each of a cluster's choices together, with its proxies last."""
        if not self.is_cluster:
            return list(variants)
        order = ["", EVERY_HOP, FIRST_HOP]

        def position(variant: str) -> tuple[int, bool]:
            has_proxy = ":" in variant
            return order.index(self.choice_of(variant)), has_proxy

        return sorted(variants, key=position)

    @property
    def shown(self) -> list[str]:
        """The `columns` of a summary. With two choices, they are plaintext and a pair for each."""
        if not self.has_two_choices:
            return self.by_choice(self.columns)
        in_process = self.best(st.TLS) or st.MTLS
        wanted = (st.PLAIN, in_process, self.mesh, GATEWAY_TLS, self._main_proxy)
        return [name for name in wanted if name and name in self.variants]

    @property
    def columns(self) -> list[str]:
        """The few variants that a table or chart of several workloads has room for."""
        wanted = (st.PLAIN, st.TLS, st.MTLS, self._main_proxy, self.mesh)
        columns = [name for name in self.variants if name in wanted]
        for name in self.variants:
            if len(columns) < COLUMNS_MAX and name not in wanted and name not in CONTROLS:
                columns.append(name)
        return columns or self.variants  # A run may have nothing but controls.

    @property
    def _main_proxy(self) -> str | None:
        one_proxy, two_proxies = self.proxies
        return one_proxy or two_proxies

    def in_closed_loop(self, variant: str) -> Costs | None:
        """Return a variant's closed-loop results, or None if it has none."""
        return self.closed.of(variant) if self.closed else None

    def throughput(self, variant: str) -> float | None:
        """Return a variant's closed-loop throughput in messages per second, if measured."""
        costs = self.in_closed_loop(variant)
        return costs.throughput.median if costs and costs.throughput else None

    def best(self, prefix: str) -> str | None:
        """Return the variant with this prefix that has the most throughput, or else least CPU.

        The built-in relay is not a deployable proxy, so it ranks last.
        """
        if self.has_targets:
            return None

        def merit(variant: str) -> tuple[bool, float, float]:
            is_deployable = not variant.endswith(":relay")
            costs = self.stated.of(variant) if self.stated else None
            cores = (costs.server_cores or 0) if costs else 0
            return is_deployable, self.throughput(variant) or 0, -cores

        names = [name for name in self.variants if name.startswith(prefix)]
        return max(names, key=merit, default=None)


def main_sweep(summary: Summary) -> Sweep:
    """Return the workload that the summary leads with: small requests, or else the first."""
    return sweep_of(summary, _main_workload(summary))


def _main_workload(summary: Summary) -> str:
    workloads = [scene.workload for scene in summary.scenes]
    if not workloads:
        return ""
    if workloads[0] in (MANY_CLIENTS, CLUSTER_ECHO):  # A default run leads with these.
        return workloads[0]
    for workload in MAIN_WORKLOADS:
        if workload in workloads:
            return workload
    return workloads[0]


def sweep_of(summary: Summary, workload: str) -> Sweep:
    """Collect a workload's results under all loads, and choose the rate that the summary shows.

    That is the highest rate that all variants carry, among the user's rates if given.
    """
    manifest = summary.manifest
    scenario = summary.scenario
    scenes = [scene for scene in summary.scenes if scene.workload == workload]
    closed_loops = [scene for scene in scenes if scene.load == "closed"]
    open_loops = [scene for scene in scenes if scene.load == "open"]
    sustained_loads = [scene for scene in summary.sustained_loads if scene.workload == workload]
    server_cores = recorded_cores.server_cores(manifest, workload)
    proxy_core = recorded_cores.core_of(manifest, workload, "server_proxy")
    is_publishing = "publish" in scenario.custom.get("pattern", workload)
    has_users_code = bool(scenario.custom.get("handler") or scenario.targets)
    does_work = has_users_code or workload == CLUSTER_JSON
    return Sweep(
        title=scenes[0].title if scenes else "Nothing is measured yet",
        closed=closed_loops[0] if closed_loops else None,
        rates=open_loops,
        stated=_choose_stated_scene(scenario, open_loops),
        is_capacity=scenario.calibration.get(workload, {}).get("is_plateau", False),
        proxy_shares_core=proxy_core in server_cores,
        cores=len(server_cores),
        has_gateway=recorded_cores.has_gateway(manifest, workload),
        is_cluster=workload in scenario.cluster,
        is_echo=not does_work and not is_publishing,
        has_users_code=has_users_code,
        is_publishing=is_publishing,
        budget_s=summary.limits.p99_budget_s,
        has_targets=bool(scenario.targets),
        plaintext_baselines=_plaintext_baselines(scenario),
        has_cpu_times=all(target.get("pids") for target in scenario.targets),
        client=scenario.client.get("name", ""),
        workload=workload,
        sustained_loads=sustained_loads,
        steps=[step for step in summary.steps if step.workload == workload],
        searched_s=staircase_steps.budget_of(manifest),
        rates_asked=len(scenario.rates_asked),
        rejected_max=summary.limits.rejected_max,
        advisory=scenario.advisory,
        program=scenario.program,
        tls_owner=scenario.tls_owner,
        is_http=scenario.is_http,
        new_connections=[one for one in summary.new_connections if one.workload == workload],
    )


def _plaintext_baselines(scenario: Scenario) -> list[str]:
    encrypted = tuple(f"{scheme}://" for scheme, (_, has_tls) in SCHEMES.items() if has_tls)
    names = [
        target["name"]
        for target in scenario.targets
        if not target.get("url", "").startswith(encrypted)
    ]
    return names if len(names) < len(scenario.targets) else []


def _choose_stated_scene(scenario: Scenario, open_loops: list[Scene]) -> Scene | None:
    """Return the highest rate at which the variants' costs compare, or else the lowest rate."""
    scenes = [scene for scene in open_loops if scene.rate in scenario.rates_asked]
    if not scenes:
        scenes = open_loops
    stated = scenes[0] if scenes else None
    for scene in scenes:
        results = [costs for costs in scene.costs if costs.variant not in scenario.advisory]
        if scenario.is_rate_sweep:
            if not _all_have_idle_time(results):
                break
            stated = scene
        elif _all_carry(results):
            stated = scene
    return stated


def _all_have_idle_time(results: Sequence[Costs]) -> bool:
    """Whether no variant is near its limit, which would distort the costs that it seems to add.

    A handler that waits never fills its core, so windows that end late count too.
    """
    return not any(
        costs.server_is_saturated or costs.is_behind or costs.is_mostly_late for costs in results
    )


def _all_carry(results: Sequence[Costs]) -> bool:
    """Whether all keep up in short windows, and CPU time can tell the encrypted variants apart."""
    encrypted = [costs for costs in results if costs.variant not in (st.PLAIN, *CONTROLS)]
    if encrypted and all(costs.server_is_saturated for costs in encrypted):
        return False
    return not any(costs.is_behind for costs in results)


def tail_metric(scenes: Iterable[Scene]) -> str:
    """Return the highest percentile that compares the variants in all of these results.

    At normal priority, other programs decide a p99, and only the p90 repeats.
    """
    for scene in scenes:
        has_p99 = all(costs.undisturbed_p99_us for costs in scene.costs if costs.completed)
        if not (scene.has_high_priority and has_p99):
            return st.P90
    return st.P99


def paired(scene: Scene | None, own: str, other: str, metric: str) -> Comparison | None:
    """Return the ratio own/other of one metric; None unless both variants were measured.

    A pair that the summary lacks is derived from both variants' ratios to a third, which widens the
    interval.
    """
    if scene is None:
        return None
    if direct := scene.between(own, other, metric):
        return direct
    if inverse := scene.between(other, own, metric):
        return replace(inverse, over=own, base=other, ratio=inverse.ratio.raised(-1))
    if own in scene.drifting or other in scene.drifting:
        return None
    for third in (scene.baseline, st.TLS, scene.costs[0].variant):
        over = scene.between(own, third, metric)
        base = scene.between(other, third, metric)
        if over and base:
            ratio = intervals.quotient(over.ratio, base.ratio)
            verdict = intervals.verdict(ratio)
            finding = intervals.finding(ratio)
            return Comparison(over.kind, metric, own, other, ratio, verdict, finding)
    return None


def grpc_scene(summary: Summary) -> Scene | None:
    """Return the closed-loop results of the first gRPC workload.

    There are none for external targets, or for `--sizes`, where one size must not stand for all.
    """
    scenario = summary.scenario
    if scenario.targets or scenario.sizes:
        return None
    for workload in scenario.grpc:
        if scene := sweep_of(summary, workload).closed:
            return scene
    return None
