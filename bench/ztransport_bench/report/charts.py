"""The charts of the HTML page. They fit a phone, and inherit the surrounding text's colour."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import matplotlib as mpl
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.ticker import EngFormatter, FixedLocator, FuncFormatter, LogLocator, NullLocator

from ztransport_bench.analysis import statistics as st
from ztransport_bench.analysis.intervals import Estimate
from ztransport_bench.analysis.statistics import Costs, Scene
from ztransport_bench.report import style, words
from ztransport_bench.report.sweep import Sweep

__all__ = ["cores", "cpu_per_call", "latency", "svg", "throughput"]

WIDTH_INCHES, ROW_INCHES, PLOT_INCHES = 4.6, 0.42, 2.7
INK, GRID = "#777777", "#88888840"
"""Greys that are legible on both light and dark backgrounds, as in notebooks."""
STYLE = {
    **style.STYLE,
    "font.size": 10,
    "figure.facecolor": "none",
    "axes.facecolor": "none",
    "savefig.facecolor": "none",
    **dict.fromkeys(("text.color", "axes.labelcolor", "axes.edgecolor"), INK),
    **dict.fromkeys(("xtick.color", "ytick.color"), INK),
}


def throughput(sweep: Sweep, most: float | None = None) -> Figure:
    """Plot closed-loop throughput with intervals. `most` fixes the end of the axis."""
    figure = _bars(sweep.closed, lambda one: one.throughput, words.count, "messages/s")
    figure.axes[0].set_xlim(0, most and most * 1.05)
    figure.axes[0].xaxis.set_major_formatter(EngFormatter(sep=""))
    return figure


def _bars(
    scene: Scene | None,
    value: Callable[[Costs], Estimate | None],
    show: Callable[[float], str],
    label: str,
) -> Figure:
    """Draw a bar chart of `value`, with one bar and confidence interval for each variant."""
    costs = scene.costs if scene else []
    known = [(one.variant, found) for one in costs if (found := value(one))][::-1]
    with mpl.rc_context(STYLE):
        figure = Figure((WIDTH_INCHES, 0.7 + ROW_INCHES * len(known)), layout="constrained")
        panel = figure.subplots()
        for place, (variant, found) in enumerate(known):
            panel.barh(place, found.median, 0.36, color=_colour(variant))
            panel.plot([found.low, found.high], [place, place], color=INK, linewidth=1.5)
            text = f"{words.way(variant)}: {show(found.median)}"
            panel.annotate(text, (0, place + 0.26), (3, 0), textcoords="offset points")
        panel.set(xlabel=label, yticks=[], ylim=(-0.4, len(known) - 0.2 if known else 1))
        panel.set_xlim(0, None)
        panel.locator_params(axis="x", nbins=5)
    return figure


def cpu_per_call(scene: Scene) -> Figure:
    """Plot the CPU time per call, split between the server and its proxy or edge."""
    label = "CPU µs per call on the server's side"
    figure = _bars(scene, lambda one: one.server_cpu_us, "{:.1f} µs".format, label)
    known = [one for one in scene.costs if one.server_cpu_us][::-1]
    own = [one.role_cpu_us.get("broker", 0.0) for one in known]
    front = [one.role_cpu_us.get("server_proxy", 0.0) for one in known]
    with mpl.rc_context(STYLE):
        hatch: dict[str, Any] = {"fill": False, "hatch": "////", "edgecolor": INK, "linewidth": 0}
        figure.axes[0].barh(range(len(known)), front, 0.36, own, label="proxy or edge", **hatch)
        if any(front):
            figure.axes[0].legend(loc="upper right", frameon=False)
    return figure


def latency(sweep: Sweep, share: float = 0.99) -> Figure:
    """A percentile of the response time against the offered rate; at a single rate as bars."""
    if len(sweep.rates) == 1 and share in (0.5, 0.99):
        label = f"p{100 * share:g} latency in µs at {sweep.rates[0].rate:,.0f} messages/s"
        return _bars(
            sweep.rates[0],
            lambda one: one.p50_us if share == 0.5 else one.p99_us,
            words.duration,
            label,
        )
    with mpl.rc_context(STYLE):
        figure, panel = _against_rate(sweep, lambda costs: costs.response_us[share])
        if panel.lines:
            panel.set_yscale("log")
            low, high = panel.get_ylim()
            panel.set_ylim(low / 1.3, high * 1.3)
            panel.yaxis.set_major_locator(LogLocator(subs=(1,) if high > 300 * low else (1, 2, 5)))
            panel.yaxis.set_minor_locator(NullLocator())
            panel.yaxis.set_major_formatter(FuncFormatter(lambda us, _: words.duration(us)))
        panel.set_ylabel(f"p{100 * share:g} latency")
    return figure


def cores(sweep: Sweep) -> Figure:
    """The cores that all processes use, against the offered rate; at a single rate as bars."""
    if len(sweep.rates) == 1:
        label = f"cores at {sweep.rates[0].rate:,.0f} messages/s"
        return _bars(sweep.rates[0], _cores, "{:.2f}".format, label)
    with mpl.rc_context(STYLE):
        figure, panel = _against_rate(sweep, lambda costs: costs.cores)
        panel.set(ylabel="cores", ylim=(0, None))
    return figure


def _cores(costs: Costs) -> Estimate | None:
    cpu = costs.cpu_us
    return cpu.scaled(costs.cores / cpu.median) if cpu and costs.cores else None


def svg(figure: Figure, name: str, described: str) -> str:
    """Render a chart as inline SVG whose labels take the page's text colour."""
    with mpl.rc_context(STYLE):
        return style.svg(figure, name, described).replace(INK, "currentColor")


def _against_rate(sweep: Sweep, value: Callable[[Costs], float | None]) -> tuple[Figure, Axes]:
    variants = [one for one in sweep.variants if one not in (st.TWIN_1, st.TWIN_2)]
    height = PLOT_INCHES + 0.11 * len(variants)
    figure = Figure((WIDTH_INCHES, height), layout="constrained")
    panel = figure.subplots()
    for variant in variants:
        rows = [(scene.rate or 0, costs) for scene in sweep.rates if (costs := scene.of(variant))]
        _line(panel, variant, [(x, y, words.marks(one)) for x, one in rows if (y := value(one))])
    if panel.lines:
        panel.set_xscale("log")
        panel.xaxis.set_major_locator(FixedLocator([scene.rate or 0 for scene in sweep.rates]))
        panel.xaxis.set_minor_locator(NullLocator())
        panel.xaxis.set_major_formatter(EngFormatter(sep=""))
        figure.legend(
            loc="outside lower center",
            ncols=2,
            frameon=False,
            fontsize=9,
            columnspacing=1,
            handlelength=1.6,
        )
    panel.grid(visible=True, color=GRID)
    panel.set_xlabel("offered messages/s")
    return figure, panel


def _line(panel: Axes, variant: str, points: Sequence[tuple[float, float, str]]) -> None:
    """Draw one variant's curve, with a ring around each point of saturation or overload."""
    if not points:
        return
    xs, ys, marks = zip(*points, strict=True)
    dashes = "--" if variant.startswith((st.MTLS, st.PROXY_MTLS, st.PROXY_MESH)) else "-"
    marker = style.marker(variant) or "D"
    panel.plot(
        xs, ys, dashes, color=_colour(variant), marker=marker, ms=4, label=words.way(variant)
    )
    rings = [(x, y) for x, y, mark in zip(xs, ys, marks, strict=True) if mark]
    if rings:
        panel.plot(*zip(*rings, strict=True), "o", ms=11, mfc="none", mec=_colour(variant))


def _colour(variant: str) -> str:
    return style.GREY if variant == st.PLAIN else style.colour(variant)
