"""Groups a workload's results across loads, and selects those that the summary reports."""

from __future__ import annotations

from dataclasses import dataclass

from ztransport_bench.analysis import statistics as st
from ztransport_bench.analysis.record import Record
from ztransport_bench.analysis.statistics import Costs, Scene, Summary
from ztransport_bench.plan.variants import EDGE

__all__ = ["Sweep", "grpc_scene", "main_sweep", "sweep_of"]

MAIN_WORKLOADS = ("request-128", "request-128-x64")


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
    """Whether raising the concurrency gained no throughput, so the closed loop shows capacity."""
    proxy_shares_core: bool = True
    """Whether the server's proxy ran on the server's core."""
    has_targets: bool = False
    """Whether the variants are external endpoints, whose CPU time is unknown."""

    @property
    def variants(self) -> list[str]:
        """The names of all variants that were measured under any load."""
        scenes = filter(None, (self.closed, *self.rates))
        return list(dict.fromkeys(costs.variant for scene in scenes for costs in scene.costs))

    @property
    def proxies(self) -> tuple[str | None, str | None]:
        """The names of the fastest variant with TLS at one proxy, and between two proxies."""
        return self.best(st.PROXY_TLS), self.best(st.PROXY_MTLS) or self.best(st.PROXY_MESH)

    @property
    def leading(self) -> list[str]:
        """The most important variants, which are kept when a table must be shortened."""
        wanted = (st.PLAIN, st.TWIN_1, st.TLS, st.MTLS, *self.proxies, EDGE)
        return [one for one in self.variants if one in wanted]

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

        def merit(variant: str) -> tuple[bool, float, float]:
            costs = self.stated and self.stated.of(variant)
            is_real = not variant.endswith(":relay")
            return is_real, self.throughput(variant) or 0, -(costs.cores or 0) if costs else 0

        own = (one for one in self.variants if one.startswith(prefix) and not self.has_targets)
        return max(own, key=merit, default=None)


def main_sweep(summary: Summary) -> Sweep:
    """Return the workload that the summary leads with: small requests, or else the first."""
    names = [scene.workload for scene in summary.scenes]
    return sweep_of(summary, next((one for one in (*MAIN_WORKLOADS, *names) if one in names), ""))


def sweep_of(summary: Summary, workload: str) -> Sweep:
    """Collect a workload's results under all loads, and choose the rate that the summary shows.

    That is the highest rate at which no variant was overloaded, among the user's rates if given.
    """
    scenario = summary.manifest["scenario"]
    scenes = [scene for scene in summary.scenes if scene.workload == workload]
    rates = [scene for scene in scenes if scene.load == "open"]
    wanted = [scene for scene in rates if scene.rate in scenario.get("rates_asked", ())] or rates
    carried = [scene for scene in wanted if not any(one.is_overloaded for one in scene.costs)]
    return Sweep(
        title=scenes[0].title if scenes else "Nothing is measured yet",
        closed=next((scene for scene in scenes if scene.load == "closed"), None),
        rates=rates,
        stated=carried[-1] if carried else next(iter(wanted), None),
        is_capacity=scenario.get("calibration", {}).get(workload, {}).get("is_plateau", False),
        proxy_shares_core=_proxy_shares_core(summary.manifest),
        has_targets=bool(scenario.get("targets")),
    )


def grpc_scene(summary: Summary) -> Scene | None:
    """Return the closed-loop results of the first gRPC workload; None for external targets."""
    scenario = summary.manifest["scenario"]
    names = () if scenario.get("targets") else scenario.get("grpc") or ()
    return next(filter(None, (sweep_of(summary, name).closed for name in names)), None)


def _proxy_shares_core(manifest: Record) -> bool:
    cores = manifest["scenario"].get("placement", {})
    machines = {
        role: host.get("machine_id") or name
        for name, host in manifest.get("hosts", {}).items()
        for role in host["roles"]
    }
    is_same_machine = machines.get("proxy") == machines.get("broker")
    return is_same_machine and cores.get("server_proxy") == cores.get("broker")
