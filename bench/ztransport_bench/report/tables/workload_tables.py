"""Names and selects the workloads of a run that has several, and tabulates their throughput."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from ztransport_bench.plan.variants import GATEWAY_TLS
from ztransport_bench.plan.workloads import is_custom
from ztransport_bench.report.format import words
from ztransport_bench.stats import metrics, scene_names
from ztransport_bench.stats import statistics as st
from ztransport_bench.stats.statistics import Scene, Summary
from ztransport_bench.stats.sweep import Sweep

__all__ = ["closed_scenes", "is_generator_bound"]

CONNECT = "connect-128"
_SHORT_TITLES = {
    "cluster, echo": "echo",
    "cluster, echo, 1,024 in flight": "echo",
    "cluster, JSON handler": "JSON",
    "cluster, 64 KiB echo": "64 KiB",
    "gRPC echo, 64 clients": "gRPC",
}
"""Names for the workloads of a default run, which leave room for their load."""


def closed_scenes(summary: Summary, main: Sweep) -> list[Scene]:
    """Return the closed-loop results of the summary's workloads, the main one first."""
    shown = summary.scenario.shown
    scenes = []
    for scene in summary.scenes:
        if scene.load == "closed" and (not shown or scene.workload in shown):
            scenes.append(scene)
    return sorted(scenes, key=lambda scene: scene is not main.closed)


def short_title(scene: Scene) -> str:
    """Name a workload briefly."""
    return _SHORT_TITLES.get(scene.title, scene.title.removeprefix("cluster, "))


def scenes_by_title(sweeps: Sequence[Sweep], metric: str) -> dict[str, Scene]:
    """Return the result that shows a metric for each workload, by its name and its load."""
    scenes = {}
    titles = set()
    for sweep in sweeps:
        if metric == st.THROUGHPUT and sweep.closed:
            scenes[_row_title(sweep.closed)] = sweep.closed
        elif metric != st.THROUGHPUT and sweep.stated:
            title = scene_names.IN_FLIGHT.sub("", short_title(sweep.stated))
            if (
                title in titles
            ):  # Two workloads differ only in the concurrency of their closed loop.
                title = short_title(sweep.stated)
            titles.add(title)
            scenes[f"{title} at {sweep.stated.rate or 0:,.0f}/s"] = sweep.stated
    return scenes


def _row_title(scene: Scene) -> str:
    if is_custom(scene.workload):  # With its handler and payload, the title would fill a line.
        return scene_names.concurrency(scene) or "closed loop"
    return scene_names.with_concurrency(_SHORT_TITLES.get(scene.title, scene.title), scene)


def headings(sweep: Sweep, variants: Sequence[str]) -> list[str]:
    """Head a column for each variant. Below one of two choices, the place of TLS is enough."""
    if not sweep.has_two_choices:
        return [words.heading(variant) for variant in variants]
    front_proxy = sweep.proxies[0]
    places = {st.TLS: "ztransport", GATEWAY_TLS: "gateway", sweep.mesh: "mesh"}
    places[front_proxy] = words.proxy(front_proxy or "").split(" ")[-1]
    texts: list[str] = []
    for variant in variants:
        text = places.get(variant) or words.heading(variant)
        texts.append(words.Heading.of(text, sweep.choice_of(variant)))
    return texts


def is_generator_bound(scene: Scene, variant: str) -> bool:
    """Whether the load generator limited a variant's throughput."""
    costs = scene.of(variant)
    return costs is not None and metrics.GENERATOR in (costs.limited_by or "")


def limiter(limited: Iterable[st.Costs | None]) -> str:
    """Name the load generator as the limit of these results, and the server if it shares that."""
    if any(costs and metrics.SERVER in str(costs.limited_by) for costs in limited):
        return "The load generator, with the server,"
    return "The load generator, not the server,"
