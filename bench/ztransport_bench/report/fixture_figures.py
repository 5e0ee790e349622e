"""Flattens a variant's results into the figures of the pytest fixture."""

from __future__ import annotations

from dataclasses import asdict
from typing import Any

from ztransport_bench.analysis.decision import Decision
from ztransport_bench.analysis.statistics import Costs, Scene


def figures_of(scene: Scene, costs: Costs) -> dict[str, Any]:
    """Flatten a variant's results under one load for JSON. Ratios are to the baseline."""
    figures: dict[str, Any] = {"valid": costs.valid, "invalid": costs.invalid_windows}
    figures |= {"blocks": costs.blocks, "blocks_counted": costs.blocks_counted}
    figures["rough"] = costs.rough
    if costs.cpu_us is not None:
        figures["cpu_us"] = costs.cpu_us.median
    figures |= {name: getattr(costs, name) for name in ("rejected", "failed", "unfinished")}
    figures["server_cores"] = costs.server_cores
    figures["server_cpu_us"] = costs.server_cpu_us and costs.server_cpu_us.median
    figures["statuses"] = costs.statuses
    figures["bytes_per_second"] = costs.bytes_per_second
    if scene.load == "open":
        figures |= {"rate": scene.rate, "cores": costs.cores, "overloaded": costs.is_overloaded}
        figures["state"] = costs.state
        figures["overall_p99_us"] = costs.overall and costs.overall.p99_us
        figures |= {f"response_p{100 * p:g}_us": us for p, us in costs.response_us.items()}
    elif costs.throughput is not None:
        figures |= {"throughput": costs.throughput.median, "limited_by": costs.limited_by}
    for one in scene.comparisons:
        if one.over == costs.variant and one.base == scene.baseline:
            figures[f"{one.metric}_ratio"] = one.ratio.median
            figures[f"{one.metric}_ratio_interval"] = [one.ratio.low, one.ratio.high]
            figures[f"{one.metric}_verdict"] = one.verdict
            figures[f"{one.metric}_finding"] = one.finding
    figures |= _additions(costs) | _unbroken(costs)
    return {f"{scene.load}_{name}": value for name, value in figures.items()}


def capacity_figures(decision: Decision, variant: str) -> dict[str, Any]:
    """Flatten a variant's capacity and rate to plan with, where the run has them."""
    capacity = asdict(decision.capacity[variant]) if variant in decision.capacity else {}
    figures = {f"capacity_{name}": value for name, value in capacity.items()}
    if (trials := decision._evidence.trials.get(variant)) and (capacity or trials.sustained):
        figures["sustained_rate"] = trials.sustained_rate
    return figures


def _additions(costs: Costs) -> dict[str, Any]:
    """Return what a variant adds to plaintext. A single repetition gives no interval."""
    figures: dict[str, Any] = {}
    for name in ("added_server_cpu_us", "added_p50_us", "added_p90_us"):
        if added := getattr(costs, name):
            figures[name] = added.median
            figures[f"{name}_interval"] = [added.low, added.high] if added.generations > 1 else None
    return figures


def _unbroken(costs: Costs) -> dict[str, Any]:
    names = ("seconds", "p99_us", "slowest_us", "lost", "server_cpu_us") if costs.unbroken else ()
    return {f"unbroken_{name}": getattr(costs.unbroken, name) for name in names}
