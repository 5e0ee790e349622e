"""The result of a run so far, which the terminal redraws after each block."""

from __future__ import annotations

from dataclasses import replace

from ztransport_bench.analysis import intervals, metrics
from ztransport_bench.analysis import statistics as st
from ztransport_bench.analysis.record import Run
from ztransport_bench.report import _added, _cores, answer, words

__all__ = ["text"]

TITLE = "Provisional result"


def text(run: Run) -> str:
    """Format the cost at the stated rate and at full load, with intervals from the second block."""
    scenario = run.manifest["scenario"]
    lead = scenario.get("lead") or scenario["workloads"]
    # A closed loop's histograms are not shown, and decoding them would delay the run.
    windows = [
        window if window["rate_asked"] else window | {"histograms": None}
        for window in run.windows
        if window["workload"] in lead
    ]
    summary = st.summarise(replace(run, windows=windows or run.windows))
    sweep = answer.main_sweep(summary)
    if not (closed := [scene for scene in summary.scenes if scene.rate is None]):
        return f"{TITLE}\n{answer.of(summary).table_text()}"
    names, lines = sweep.columns, [f"{TITLE} (± is the 95 % interval)"]
    if sweep.stated:
        lines += [*words.aligned(_at_rate(run, sweep.stated, names)), ""]
    rows = [[scene.title, *(_cell(scene, name) for name in names)] for scene in closed]
    lines += words.aligned(words.Grid(["full load, requests/s", *map(words.heading, names)], rows))
    return "\n".join([*lines, *words.wrapped(_cores.sentences(run.manifest, closed))])


def _at_rate(run: Run, scene: st.Scene, names: list[str]) -> words.Grid:
    rows = [
        ["server CPU time, µs", *(_added.cell(scene, name, st.SERVER_CPU) for name in names)],
        ["median latency, µs", *(_added_latency(run, scene, name) for name in names)],
    ]
    title = f"at {scene.rate or 0:,.0f} requests/s"
    return words.Grid([title, *map(words.heading, names)], rows)


def _added_latency(run: Run, scene: st.Scene, variant: str) -> str:
    """Pair the medians of single windows: resampling a few blocks gives too narrow an interval."""
    own, plain = (
        metrics.by_round(scene.windows(run, name), st.P50) for name in (variant, st.PLAIN)
    )
    if variant == st.PLAIN or not plain:
        return _added.cell(scene, variant, st.P50)
    return _added.text(_added.difference(intervals.ratio(own, plain), intervals.level(plain)))


def _cell(scene: st.Scene, variant: str) -> str:
    if found := scene.between(variant, scene.baseline, st.THROUGHPUT):
        return words.with_reach(found.ratio)
    costs = scene.of(variant)
    return words.supported(costs.throughput if costs else None)
