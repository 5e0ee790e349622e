"""The manual's text on what the costs consist of: a proxy's extra hop, and TLS in batches."""

from __future__ import annotations

from ztransport_bench.report.tables import added_costs
from ztransport_bench.stats import scene_names
from ztransport_bench.stats import statistics as st
from ztransport_bench.stats.statistics import Scene, Summary
from ztransport_bench.stats.sweep import sweep_of

CLUSTER = "cluster-echo"
BATCHED = "request-128"
HOP = f"{st.PROXY_PLAIN}nginx"
PROXIED = f"{st.PROXY_TLS}nginx"


def is_breakdown(summary: Summary) -> bool:
    """Whether a run was made for this text."""
    scenario = summary.manifest["scenario"]
    return set(scenario["workloads"]) == {CLUSTER, BATCHED} and HOP in scenario["variants"]


def scenes(summary: Summary) -> list[Scene]:
    """Return the cluster's results at its rate, and those of one connection in closed loop."""
    stated = sweep_of(summary, CLUSTER).stated
    batched = sweep_of(summary, BATCHED).closed
    if not (stated and batched):
        raise SystemExit(f"the run lacks {CLUSTER} at a rate or {BATCHED}: give it one --rate")
    return [stated, batched]


def sentences(summary: Summary) -> str:
    """State the CPU time that nginx adds without TLS, and that TLS adds in batches."""
    stated, batched = scenes(summary)
    return (
        f"At {stated.rate:,.0f}/s, nginx adds {_added(stated, HOP)} of CPU time without any TLS, "
        f"and adds {_added(stated, PROXIED)} with TLS. With {scene_names.concurrency(batched)} on "
        f"one connection and one hop, TLS in the process adds {_added(batched, st.TLS)} to a "
        "request."
    )


def _added(scene: Scene, variant: str) -> str:
    added = added_costs.added_us(scene, variant, st.SERVER_CPU)
    if added is None:
        raise SystemExit(f"{variant} has no added CPU time in {scene.workload}: lower --rate")
    return f"{added_costs.amount(added)} µs"
