"""The result of a run so far, which the terminal redraws after each block."""

from __future__ import annotations

from dataclasses import replace

from ztransport_bench.analysis import statistics as st
from ztransport_bench.analysis.record import Run
from ztransport_bench.report import answer, words

__all__ = ["text"]

TITLE = "Provisional result"


def text(run: Run) -> str:
    """Format the leading workloads' changes in throughput, with intervals from the second block."""
    scenario = run.manifest["scenario"]
    lead = scenario.get("lead") or scenario["workloads"]
    # Without the histograms, this takes milliseconds.
    closed = [
        one | {"histograms": None}
        for one in run.windows
        if one["load"] == "closed" and one["workload"] in lead
    ]
    summary = st.summarise(replace(run, windows=closed or run.windows))
    if not closed:
        return f"{TITLE}\n{answer.of(summary).table_text()}"
    names = answer.main_sweep(summary).columns
    rows = [[scene.title, *(_cell(scene, one) for one in names)] for scene in summary.scenes]
    grid = words.Grid(["requests/s", *map(words.heading, names)], rows)
    return "\n".join([f"{TITLE} (± is the 95 % interval)", *words.aligned(grid)])


def _cell(scene: st.Scene, variant: str) -> str:
    if found := scene.between(variant, scene.baseline, st.THROUGHPUT):
        return words.with_reach(found.ratio)
    costs = scene.of(variant)
    return words.supported(costs.throughput if costs else None)
