"""Flattens a variant's results into the figures of the pytest fixture."""

from __future__ import annotations

from typing import Any

from ztransport_bench.report import json_document
from ztransport_bench.stats.statistics import Costs, Scene
from ztransport_bench.verdict.judged import Judged


def figures_of(scene: Scene, costs: Costs) -> dict[str, Any]:
    """Flatten a variant's results under one load for JSON. Ratios are to the baseline."""
    figures = {
        **_common_figures(costs),
        **_load_figures(scene, costs),
        **_ratio_figures(scene, costs.variant),
        **_added_figures(costs),
        **_sustained_figures(costs),
    }
    return {f"{scene.load}_{name}": value for name, value in figures.items()}


def capacity_figures(judged: Judged, variant: str) -> dict[str, Any]:
    """Flatten a variant's capacity and rate to plan with, where the run has them."""
    capacity = (
        json_document.capacity(judged.capacity[variant]) if variant in judged.capacity else {}
    )
    figures = {f"capacity_{name}": value for name, value in capacity.items()}
    trials = judged.evidence.trials.get(variant)
    if trials and (capacity or trials.sustained):
        figures["sustained_rate"] = trials.sustained_rate
    return figures


def _common_figures(costs: Costs) -> dict[str, Any]:
    """Return the figures that both open and closed loops have."""
    figures: dict[str, Any] = {
        "valid": costs.valid,
        "invalid": costs.invalid_windows,
        "blocks": costs.blocks,
        "blocks_counted": costs.blocks_counted,
        "rough": costs.rough,
    }
    if costs.cpu_us is not None:
        figures["cpu_us"] = costs.cpu_us.median
    return figures | {
        "rejected": costs.rejected,
        "failed": costs.failed,
        "unfinished": costs.unfinished,
        "server_cores": costs.server_cores,
        "server_cpu_us": costs.server_cpu_us.median if costs.server_cpu_us else None,
        "statuses": costs.statuses,
        "bytes_per_second": costs.bytes_per_second,
    }


def _load_figures(scene: Scene, costs: Costs) -> dict[str, Any]:
    """Return the latency of an open loop, or the throughput of a closed one."""
    if scene.load == "open":
        percentiles = {
            f"response_p{100 * share:g}_us": us for share, us in costs.response_us.items()
        }
        return {
            "rate": scene.rate,
            "cores": costs.cores,
            "overloaded": costs.is_overloaded,
            "state": costs.state,
            "overall_p99_us": costs.overall.p99_us if costs.overall else None,
            **percentiles,
        }
    if costs.throughput is None:
        return {}
    return {"throughput": costs.throughput.median, "limited_by": costs.limited_by}


def _ratio_figures(scene: Scene, variant: str) -> dict[str, Any]:
    figures: dict[str, Any] = {}
    for comparison in scene.comparisons:
        if comparison.over == variant and comparison.base == scene.baseline:
            metric = comparison.metric
            figures[f"{metric}_ratio"] = comparison.ratio.median
            figures[f"{metric}_ratio_interval"] = [comparison.ratio.low, comparison.ratio.high]
            figures[f"{metric}_verdict"] = comparison.verdict
            figures[f"{metric}_finding"] = comparison.finding
    return figures


def _added_figures(costs: Costs) -> dict[str, Any]:
    """Return what a variant adds to plaintext. A single repetition gives no interval."""
    figures: dict[str, Any] = {}
    for name in ("added_server_cpu_us", "added_p50_us", "added_p90_us"):
        if added := getattr(costs, name):
            figures[name] = added.median
            figures[f"{name}_interval"] = [added.low, added.high] if added.generations > 1 else None
    return figures


def _sustained_figures(costs: Costs) -> dict[str, Any]:
    """Return the figures of sustained load, under their released prefix "unbroken"."""
    if not costs.sustained:
        return {}
    names = ("seconds", "p99_us", "slowest_us", "lost", "server_cpu_us")
    return {f"unbroken_{name}": getattr(costs.sustained, name) for name in names}
