"""The chart of a sustained load over time, which shows pauses and leaks."""

from __future__ import annotations

import math
from collections.abc import Sequence

from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.ticker import FuncFormatter, MaxNLocator, NullLocator

from ztransport_bench.record.window import Second, Window
from ztransport_bench.report.charts import plots, style
from ztransport_bench.report.format import words

REMARK = "A peak in latency is a pause. Memory that keeps rising is a leak or a backlog."
LINES = {
    "slowest_us": ("slowest", "#d55e00"),
    "p99_us": ("sustained p99", "#e69f00"),
    "p50_us": ("median", "#0072b2"),
}
"""The label and colour of each line, by its field of a `Second`."""
MEMORY_COLOUR = "#009e73"
MEMORY_MARGIN = 0.05
"""The memory's axis extends this far beyond the values, so that a few pages look flat."""
HEIGHT_INCHES = 3.6


def caption(window: Window, tls_owner: str) -> str:
    """Name a sustained load."""
    return f"Sustained load: {words.way(window.variant, tls_owner)} at {window.rate:,.0f}/s"


def chart(window: Window, budget_s: float | None) -> Figure | None:
    """Plot the latency and memory of each second; None if the window has no such figures."""
    seconds = window.per_second
    if not (window.rate_asked and any(second.p50_us for second in seconds)):
        return None
    has_memory = any(second.memory_bytes for second in seconds)  # A target has no samples.
    heights = [2, 1] if has_memory else [1]
    with style.applied(plots.STYLE):
        figure = Figure((plots.WIDTH_INCHES, HEIGHT_INCHES), layout="constrained")
        figure.subplots(len(heights), sharex=True, height_ratios=heights)
        _draw_latency(figure.axes[0], seconds, budget_s)
        if has_memory:
            _draw_memory(figure.axes[1], seconds)
        for panel in figure.axes:
            panel.grid(visible=True, color=plots.GRID)
        figure.axes[-1].set_xlabel("second")
        figure.axes[-1].xaxis.set_major_locator(MaxNLocator(integer=True))
        legend = {"fontsize": 9, "columnspacing": 1, "handlelength": 1.4, "frameon": False}
        figure.legend(loc="outside lower center", ncols=4, **legend)
    return figure


def align(figures: Sequence[Figure]) -> None:
    """Give several charts one range of latency, so that they can be compared by eye."""
    ends = [end for figure in figures for end in figure.axes[0].get_ylim()]
    for figure in figures:
        # The limits include the margin, which `latency_range` adds again.
        plots.latency_range(figure.axes[0], min(ends) * plots.MARGIN, max(ends) / plots.MARGIN)


def _draw_latency(panel: Axes, seconds: Sequence[Second], budget_s: float | None) -> None:
    heights_us = [
        getattr(second, key) for second in seconds for key in LINES if getattr(second, key)
    ]
    for key, (label, colour) in LINES.items():
        # A second without a figure leaves a gap in the line.
        latencies_us = [getattr(second, key) or math.nan for second in seconds]
        panel.plot(range(1, len(seconds) + 1), latencies_us, ".-", color=colour, label=label)
    if budget_s:
        budget_us = 1e6 * budget_s
        heights_us.append(budget_us)
        panel.axhline(budget_us, color=plots.INK, linestyle=":", label="budget")
    panel.set(yscale="log", ylabel="latency")
    plots.latency_range(panel, min(heights_us), max(heights_us))
    panel.yaxis.set_minor_locator(NullLocator())
    panel.yaxis.set_major_formatter(FuncFormatter(lambda us, _: words.duration(us)))


def _draw_memory(panel: Axes, seconds: Sequence[Second]) -> None:
    memory_mib = [(second.memory_bytes or math.nan) / 2**20 for second in seconds]
    known_mib = [mib for mib in memory_mib if not math.isnan(mib)]
    panel.plot(range(1, len(seconds) + 1), memory_mib, ".-", color=MEMORY_COLOUR)
    panel.set_ylim((1 - MEMORY_MARGIN) * min(known_mib), (1 + MEMORY_MARGIN) * max(known_mib))
    panel.set_ylabel("server's\nmemory, MiB")
