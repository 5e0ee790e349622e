"""The charts of a run with `--sizes`: each variant's cost against the size of a message."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace

from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.ticker import FuncFormatter, NullLocator

from ztransport_bench.plan.quantities import shown_size
from ztransport_bench.report.charts import plots, style
from ztransport_bench.report.format import words
from ztransport_bench.report.text import size_tables
from ztransport_bench.stats import statistics as st
from ztransport_bench.stats.intervals import Estimate
from ztransport_bench.stats.size_groups import Sweeps
from ztransport_bench.stats.statistics import Scene

CAPTIONS = {
    st.SERVER_CPU: "Server CPU time against size",
    st.P50: "Median latency against size",
    st.THROUGHPUT: "Throughput against size",
}
LEVEL_CAPTIONS = {
    st.SERVER_CPU: "Server CPU time per message against size",
    st.P50: "Median time per message against size",
    st.THROUGHPUT: "Messages a second against size",
}
"""The captions of the charts of times and rates, beside those that show shares of plaintext's."""
LABELS = {st.SERVER_CPU: "server CPU time", st.P50: "median latency", st.THROUGHPUT: "throughput"}
REMARK = "A saturated or overloaded variant has no point."
SPREAD = 0.02
"""The variants of one size stand side by side, and together take up this share of the axis."""
CHARACTER_SHARE = 0.024
"""The share of the axis that one character of a size's label needs."""


def by_caption(sizes: Sweeps) -> Iterator[tuple[str, Figure]]:
    """Plot each metric, and beside it its shares. A share can fall while the cost itself rises."""
    for metric, caption in CAPTIONS.items():
        if _has_shares(sizes) and (figure := levels(sizes, metric)):
            yield LEVEL_CAPTIONS[metric], figure
        if figure := chart(sizes, metric):
            yield caption, figure


def side_by_side(runs: Sequence[Sweeps], metric: str) -> list[Figure | None]:
    """Plot each run's own figures, on one scale."""
    figures = [levels(sizes, metric) for sizes in runs]
    panels = [figure.axes[0] for figure in figures if figure]
    ends = [end for panel in panels for end in panel.dataLim.intervaly]
    for panel in panels:
        plots.latency_range(panel, min(ends) / plots.MARGIN, max(ends) * plots.MARGIN)
    return figures


def chart(sizes: Sweeps, metric: str) -> Figure | None:
    """Plot each variant's paired ratio to plaintext, or without those its own figure.

    Returns None if there is nothing to draw.
    """
    return _plot(sizes, metric, is_relative=_has_shares(sizes))


def levels(sizes: Sweeps, metric: str) -> Figure | None:
    """Plot each variant's time or rate; None if there is nothing to draw."""
    return _plot(sizes, metric, is_relative=False)


def _has_shares(sizes: Sweeps) -> bool:
    names = size_tables.variants(sizes)
    return st.PLAIN in names and len(names) > 1


def _plot(sizes: Sweeps, metric: str, *, is_relative: bool) -> Figure | None:
    scenes = size_tables.scenes(sizes, metric)
    variants = size_tables.variants(sizes)
    if is_relative:
        variants = [variant for variant in variants if variant != st.PLAIN]
    read_value = _ratio if is_relative else _level
    axis_span = max(sizes) / min(sizes)
    curves = {}
    for number, variant in enumerate(variants):
        # The axis is logarithmic, so a variant is moved aside by a factor.
        shift = axis_span ** (SPREAD * ((number + 0.5) / len(variants) - 0.5))
        points = []
        for size, scene in scenes.items():
            if value := read_value(scene, variant, metric):
                points.append((size * shift, value, False))
        curves[variant] = points
    if not any(curves.values()):
        return None
    with style.applied(plots.STYLE):
        figure, panel = plots.draw_curves(curves, scenes[min(scenes)].tls_owner)
        _set_size_axis(panel, scenes, metric)
        if is_relative:
            _set_ratio_axis(panel, metric)
        else:
            _set_level_axis(panel, metric)
    return figure


def _ratio(scene: Scene, variant: str, metric: str) -> Estimate | None:
    comparison = scene.between(variant, st.PLAIN, metric)
    if comparison is None or scene.obstacle(variant, st.PLAIN):
        return None
    ratio = plots.drawn(comparison) if comparison.is_noise else comparison.ratio
    return _drop_unfounded_interval(ratio)


def _level(scene: Scene, variant: str, metric: str) -> Estimate | None:
    field = metric if metric == st.THROUGHPUT else f"{metric}_us"
    level: Estimate | None = getattr(scene.of(variant), field, None)
    if level is None or scene.obstacle(variant):
        return None
    return _drop_unfounded_interval(level)


def _drop_unfounded_interval(value: Estimate) -> Estimate:
    """Reduce the estimate of a single generation to a point."""
    return value if value.generations > 1 else replace(value, low=value.median, high=value.median)


def _set_size_axis(panel: Axes, scenes: Mapping[int, Scene], metric: str) -> None:
    """Label the sizes, and their load: once if all had the same, and otherwise below each."""
    loads = {size: size_tables.load(scene) for size, scene in scenes.items()}
    has_one_load = len(set(loads.values())) == 1
    labels = {}
    for size in _sizes_to_label(list(scenes)):
        labels[size] = shown_size(size)
        if not has_one_load:
            brief_load = loads[size].removesuffix(" in flight").replace("up to ", "≤")
            labels[size] += f"\n{brief_load}"
    panel.set_xscale("log")
    panel.set_xticks(list(labels), list(labels.values()), fontsize=9)
    panel.xaxis.set_minor_locator(NullLocator())
    if has_one_load:
        load = f"at {loads[min(loads)]}"
    elif metric == st.THROUGHPUT:
        load = "and concurrency"
    else:
        load = "and rate"
    panel.set_xlabel(f"message size {load}, with 95 % intervals", fontsize=9)


def _sizes_to_label(sizes: list[int]) -> Iterator[int]:
    """Yield the sizes whose labels do not overlap, from the largest."""
    characters = max(len(shown_size(size)) for size in sizes)
    # On the logarithmic axis, the width of a label is a factor between two sizes.
    factor = (sizes[-1] / sizes[0]) ** (CHARACTER_SHARE * characters)
    limit = float(sizes[-1])
    for size in reversed(sizes):
        if size <= limit:
            yield size
            limit = size / factor


def _set_ratio_axis(panel: Axes, metric: str) -> None:
    panel.axhline(1, color=plots.INK, linestyle=":", linewidth=1)
    panel.set_ylim(0, 1.05 * max(1, panel.dataLim.ymax))
    panel.yaxis.set_major_formatter(FuncFormatter(lambda share, _: f"{100 * share:,.0f} %"))
    panel.set_ylabel(f"{LABELS[metric]},\nshare of plaintext's")


def _set_level_axis(panel: Axes, metric: str) -> None:
    show = words.count if metric == st.THROUGHPUT else words.duration
    low, high = panel.dataLim.intervaly
    panel.set_yscale("log")
    plots.latency_range(panel, low / plots.MARGIN, high * plots.MARGIN)
    panel.yaxis.set_minor_locator(NullLocator())
    panel.yaxis.set_major_formatter(FuncFormatter(lambda value, _: show(value)))
    panel.set_ylabel("messages/s" if metric == st.THROUGHPUT else LABELS[metric])
