"""Chooses a run's charts, for the page and for `ztransport_bench.charts` alike."""

from __future__ import annotations

import io
from collections import Counter
from collections.abc import Iterator
from functools import partial
from typing import NamedTuple

from matplotlib.figure import Figure

from ztransport_bench.changes.pairs import Pair
from ztransport_bench.record import Run
from ztransport_bench.record.limits import limits_of
from ztransport_bench.report.charts import (
    break_even_chart,
    change_chart,
    lead_chart,
    plots,
    size_charts,
    style,
    timeline,
)
from ztransport_bench.report.format import words
from ztransport_bench.report.tables.workload_tables import closed_scenes
from ztransport_bench.report.text import capacity_text, core_notes, size_tables, tail_text
from ztransport_bench.result import Result
from ztransport_bench.stats import scene_names, size_groups
from ztransport_bench.stats.statistics import Summary
from ztransport_bench.stats.sweep import Sweep, grpc_scene

THROUGHPUT = "Throughput"
CAPACITY = "Capacity"
COST = "Cost at the stated rate"
TAIL = "p99 latency against offered rate"
SCREEN_DPI = 120
"""Jupyter shows a figure at this size."""
SCREEN_DENSITY = 2
"""A figure has this multiple of the pixels along each side, to stay sharp on dense displays."""


class Drawing(NamedTuple):
    """A chart, the name that keeps its ids unique in a page, and what it shows."""

    figure: Figure
    name: str
    caption: str
    remark: str = ""


def by_caption(result: Result) -> dict[str, Figure]:
    """Return all charts of a run's page. Raises BenchError."""
    drawings = list(main_drawings(result))
    if not result.change and (lead := lead_drawing(result.summary)):
        drawings.insert(0, lead)
    if not result.change and (grpc := grpc_drawing(result.summary)):
        drawings.append(grpc)
    figures = {}
    uses = Counter[str]()
    for figure, _, caption, _ in drawings:
        uses[caption] += 1
        unique_caption = f"{caption} ({uses[caption]})" if uses[caption] > 1 else caption
        figures[unique_caption] = figure
        with style.applied(plots.STYLE):  # Ticks take the style in force at their first drawing.
            figure.draw_without_rendering()
        # Without this, Jupyter displays a figure only after pyplot has drawn one.
        vars(figure)["_repr_png_"] = partial(_png, figure)
    return figures


def _png(figure: Figure) -> tuple[bytes, dict[str, int]]:
    picture = io.BytesIO()
    with style.applied(plots.STYLE):
        figure.savefig(picture, format="png", dpi=SCREEN_DPI * SCREEN_DENSITY)
    return picture.getvalue(), {"width": round(SCREEN_DPI * figure.get_figwidth())}


def lead_drawing(summary: Summary) -> Drawing | None:
    """Draw the chart that leads the page, if the run has one."""
    if (figure := lead_chart.chart(summary)) is None:
        return None
    return Drawing(figure, "lead", lead_chart.CAPTION)


def main_drawings(result: Result) -> Iterator[Drawing]:
    """Draw the charts below the page's table of figures."""
    budget_s = result.sweep.budget_s
    if result.sizes:
        yield from _draw_sizes(result.run, result.size_sweeps)
        for size, part in result.sizes.items():
            yield from _draw_break_evens(part, size_tables.span([size]))
    elif result.change is None:
        yield from _draw_break_evens(result)
        yield from _draw_variants(result)
        yield from _draw_timelines(result.run, budget_s)
    else:
        # With `--before`, a chart that compares variants would show one side as if it were both.
        yield from _draw_before_and_after(result.change, budget_s)


def grpc_drawing(summary: Summary) -> Drawing | None:
    """Draw the chart of the page's section on gRPC, if it has one."""
    if (scene := grpc_scene(summary)) is None:
        return None
    return Drawing(plots.cpu_per_call(scene), "grpc", "CPU time of a call")


def _draw_break_evens(result: Result, size: str = "") -> Iterator[Drawing]:
    evidence = result.main.evidence
    for own, found in evidence.break_evens.items():
        figure = break_even_chart.chart(evidence.sweep, found)
        caption = ", ".join(filter(None, (break_even_chart.CAPTIONS[own], size)))
        yield Drawing(figure, f"{own}-{evidence.sweep.workload}", caption, break_even_chart.REMARK)


def _draw_sizes(run: Run, sizes: size_groups.Sweeps) -> Iterator[Drawing]:
    for number, (caption, figure) in enumerate(size_charts.by_caption(sizes)):
        yield Drawing(figure, f"sizes{number}", caption, size_charts.REMARK)
    for size, sweep in sizes.items():
        part = run.with_rows(window for window in run.rows if window.workload == sweep.workload)
        yield from _draw_timelines(part, sweep.budget_s, size_tables.span([size]))


def _draw_before_and_after(pair: Pair, budget_s: float | None) -> Iterator[Drawing]:
    if figure := change_chart.chart(pair):
        yield Drawing(figure, "change", change_chart.CAPTION)
    old, new = pair.runs
    timelines = [
        *_draw_timelines(old, limits_of(old.manifest).p99_budget_s, "before"),
        *_draw_timelines(new, budget_s, "now"),
    ]
    timeline.align([drawing.figure for drawing in timelines])
    yield from timelines


def _draw_variants(result: Result) -> Iterator[Drawing]:
    """Draw cost, throughput and latency. If the run asks how much load fits, that comes first."""
    summary = result.summary
    sweep = result.sweep
    figures = {
        COST: plots.added(sweep),
        THROUGHPUT: plots.overview(summary) or plots.throughput(sweep),
    }
    if sweep.stated:
        figures[f"Latency: {scene_names.title(sweep.stated)}"] = _plot_latency(sweep)
    if len(sweep.rates) > 1:
        against_rate = {
            TAIL: plots.latency(sweep, 0.99),
            "Server cores against offered rate": None if sweep.has_targets else plots.cores(sweep),
        }
        if result.main.capacity:
            figures = {**against_rate, **figures}
        else:
            figures.update(against_rate)
    figures = {CAPACITY: plots.capacity(result.main), **figures}
    marks = [plots.MARKS, plots.STEPS] if sweep.steps else [plots.MARKS]
    remarks = {
        THROUGHPUT: core_notes.sentences(summary.manifest, closed_scenes(summary, sweep)),
        TAIL: " ".join([*marks, *tail_text.priority_notes(sweep.rates)]),
        CAPACITY: capacity_text.STAIRCASE,
    }
    for number, (caption, figure) in enumerate(figures.items()):
        if figure and any(panel.has_data() for panel in figure.axes):
            yield Drawing(figure, f"chart{number}", caption, remarks.get(caption, ""))


def _plot_latency(sweep: Sweep) -> Figure:
    """Plot the percentiles. A run that has no intervals and no throughput gets its medians."""
    figure = plots.percentiles(sweep)
    if sweep.closed or figure.axes[0].has_data():
        return figure
    label = "median latency in µs"
    return plots.bars(sweep.stated, lambda costs: costs.p50_us, words.supported_duration, label)


def _draw_timelines(run: Run, budget_s: float | None, part: str = "") -> Iterator[Drawing]:
    """Draw each sustained load over time. `part` names the size or side that `run` holds."""
    id_suffix = "".join(character for character in part if character.isalnum())
    for number, window in enumerate(run.rows):
        figure = timeline.chart(window, budget_s)
        if figure is None:
            continue
        caption = timeline.caption(window, run.scenario.tls_owner)
        if part:
            caption += f", {part}"
        yield Drawing(figure, f"timeline{number}{id_suffix}", caption, timeline.REMARK)
