"""The charts of the HTML page. They fit a phone, and inherit the surrounding text's colour."""

from __future__ import annotations

import textwrap
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from itertools import groupby
from statistics import median_low
from typing import Any, NamedTuple

import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.patches import Patch
from matplotlib.ticker import EngFormatter, FixedLocator, FuncFormatter, LogLocator, NullLocator

from ztransport.cli._terminal import printable
from ztransport_bench.plan.variants import CONTROLS
from ztransport_bench.report.charts import style
from ztransport_bench.report.format import cells, words
from ztransport_bench.report.tables import added_costs
from ztransport_bench.report.tables.workload_tables import closed_scenes, is_generator_bound
from ztransport_bench.report.text import capacity_text
from ztransport_bench.stats import metrics, scene_names
from ztransport_bench.stats import statistics as st
from ztransport_bench.stats.intervals import Estimate
from ztransport_bench.stats.statistics import Comparison, Costs, Scene, Summary
from ztransport_bench.stats.sweep import Sweep, main_sweep
from ztransport_bench.verdict.judged import Judged

__all__ = [
    "added",
    "cores",
    "cpu_per_call",
    "latency",
    "overview",
    "percentiles",
    "svg",
    "throughput",
]

WIDTH_INCHES = 4.6
ROW_INCHES = 0.42
PLOT_INCHES = 2.7
BAR_INCHES = 0.19
HEADING_BARS = 2.1
"""The height of the heading above a group of bars, in bars."""
LINE_BARS = 0.9
"""The height of a line of that heading."""
HEADING_CHARACTERS_MAX = 52
SUBTITLE_CHARACTERS_MAX = 64
SHARES = {share: name for name, share in metrics.SHARES.items()}
"""The metric of each percentile: 0.5 is "p50"."""
MARKS = "Vertical lines are 95 % intervals. A ring marks overload, and a star sustained load."
STEPS = "Points beyond the shared rates show the p99 that three of four short windows met."
SPREAD = 0.3
"""The variants' points of one percentile take up this share of the distance to the next."""
MARGIN = 1.3
"""A logarithmic axis extends by this factor beyond its values."""
STAIRCASE_GROUPS = 3
"""The windows of a variant's capacity search are drawn as at most this many points."""
OUTLIER_FACTOR = 10
"""A latency axis ends at this multiple of the variants' typical worst value."""
# These greys are legible on both light and dark backgrounds, as in notebooks.
INK = "#777777"
GRID = "#88888840"
STYLE = {
    **style.STYLE,
    "font.size": 10,
    "figure.facecolor": "none",
    "axes.facecolor": "none",
    "savefig.facecolor": "none",
    **dict.fromkeys(("text.color", "axes.labelcolor", "axes.edgecolor"), INK),
    **dict.fromkeys(("xtick.color", "ytick.color"), INK),
}

Curves = Mapping[str, Sequence[tuple[float, Estimate, bool]]]
"""Each variant's points: x, y with its interval, and whether the variant was overloaded there."""


class _Addition(NamedTuple):
    """The time that a variant adds, and whether its interval is too wide for a point figure."""

    us: Estimate
    is_wide: bool


def added(sweep: Sweep) -> Figure | None:
    """Plot the CPU time and latency that each variant adds to plaintext at the stated rate.

    Returns None if nothing can be compared with an interval.
    """
    by_metric = {}
    for metric in (st.SERVER_CPU, st.P50):
        if additions := _additions(sweep, metric):
            by_metric[metric] = additions
    if not by_metric or sweep.stated is None:
        return None
    height_in_bars = sum(
        len(_rows(sweep, additions)) + HEADING_BARS + 1 for additions in by_metric.values()
    )
    with style.applied(STYLE):
        figure = Figure((WIDTH_INCHES, 0.4 + BAR_INCHES * height_in_bars), layout="constrained")
        panels = figure.subplots(len(by_metric), squeeze=False).flat
        for panel, (metric, additions) in zip(panels, by_metric.items(), strict=True):
            _draw_additions(panel, sweep, additions)
            panel.set_title(f"added {added_costs.TITLES[metric]}, µs", fontsize=9, weight="bold")
        load = f"{sweep.stated.rate:,.0f} {sweep.noun} a second"
        figure.supxlabel(f"over plaintext at {load}, with 95 % intervals", fontsize=9)
    return figure


def _additions(sweep: Sweep, metric: str) -> dict[str, _Addition]:
    """Return what each variant adds, without the controls and the figures that lack an interval."""
    additions = {}
    for variant in sweep.by_choice(sweep.variants):
        us = added_costs.added_us(sweep.stated, variant, metric)
        if variant not in CONTROLS and us and us.has_verdict:
            is_wide = added_costs.is_noise(sweep.stated, variant, metric)
            additions[variant] = _Addition(us, is_wide)
    return additions


def _draw_bar(panel: Axes, place: float, variant: str, value: Estimate, *, is_wide: bool) -> None:
    """Draw a bar with its interval.

    If the interval is wide, the bar is pale. It is not left out, because that would read as zero.
    """
    colour = style.setup_colour(variant)
    panel.barh(place, value.median, 0.7, color=colour, alpha=0.4 if is_wide else None)
    if value.has_verdict or is_wide:
        panel.plot([value.low, value.high], [place, place], color=INK, linewidth=1.5)


def _rows(sweep: Sweep, variants: Iterable[str]) -> list[str]:
    """List a chart's rows: the variants, each choice of a cluster below its name."""
    rows = []
    for choice, variants_of_choice in groupby(variants, sweep.choice_of):
        if choice:
            rows.append(choice)
        rows += variants_of_choice
    return rows


def _draw_additions(panel: Axes, sweep: Sweep, additions: Mapping[str, _Addition]) -> None:
    rows = _rows(sweep, additions)
    for variant, (us, is_wide) in additions.items():
        place = rows.index(variant)
        _draw_bar(panel, place, variant, us, is_wide=is_wide)
        label = added_costs.span(us) if is_wide else added_costs.amount(us, "+")
        edges = panel.get_yaxis_transform()
        panel.text(1.02, place, label, transform=edges, va="center", fontsize=9)
    panel.set_yticks(range(len(rows)), [words.brief_way(row, sweep.tls_owner) for row in rows])
    for row, text in zip(rows, panel.get_yticklabels(), strict=True):
        is_choice = row not in additions
        text.set_fontweight("bold" if is_choice else "normal")
    panel.tick_params(labelsize=9, left=False)
    panel.locator_params(axis="x", nbins=4)
    panel.set_ylim(len(rows) - 0.5, -0.5)


def overview(summary: Summary) -> Figure | None:
    """Plot every workload's throughput as a share of the baseline's, with the paired intervals.

    Returns None if no variant can be compared with the baseline.
    """
    groups = _throughput_changes(summary)
    if not groups:
        return None
    heights_in_bars = [_heading_bars(scene) + len(changes) + 0.5 for scene, changes in groups]
    all_changes = [change for _, changes in groups for change in changes]
    with style.applied(STYLE):
        height = 0.55 + BAR_INCHES * sum(heights_in_bars)
        figure = Figure((WIDTH_INCHES, height), layout="constrained")
        panel = figure.subplots()
        place = 0.0
        for (scene, changes), height_in_bars in zip(groups, heights_in_bars, strict=True):
            _draw_workload(panel, place, scene, changes)
            place += height_in_bars

        # The labels are inside the panel: names to the left of the bars, and figures to the right.
        highest = max([1.0, *(drawn(change).high for change in all_changes)])
        panel.set(xlim=(-0.85 * highest, 1.45 * highest), ylim=(place, -0.2), yticks=[])
        panel.set_xticks([0, 0.5, 1] if highest < 1.5 else [0, 1])
        panel.xaxis.set_major_formatter(FuncFormatter(lambda share, _: f"{100 * share:.0f} %"))
        panel.spines["left"].set_visible(False)
        panel.spines["bottom"].set_bounds(0, highest)
        panel.set_xlabel(_overview_label(groups), fontsize=9)
    return figure


def _overview_label(groups: Sequence[tuple[Scene, list[Comparison]]]) -> str:
    """Name the axis, and explain the mark if a figure has it."""
    first_scene, _ = groups[0]
    shown_cells = []
    for scene, changes in groups:
        shown_cells += [cells.cell_of(scene, change.over, st.THROUGHPUT) for change in changes]
    legend = cells.legend(shown_cells, first_scene.baseline)
    axis = f"share of {_short_name(first_scene.baseline)}'s throughput, with 95 % intervals"
    return "\n".join([axis, *textwrap.wrap(legend, HEADING_CHARACTERS_MAX)])


def _throughput_changes(summary: Summary) -> list[tuple[Scene, list[Comparison]]]:
    """List each closed loop that has changes from the baseline's throughput, with those."""
    sweep = main_sweep(summary)
    scenes = closed_scenes(summary, sweep)
    variants = sweep.shown if len(scenes) > 1 else sweep.by_choice(sweep.variants)
    groups = []
    for scene in scenes:
        changes = [scene.between(variant, scene.baseline, st.THROUGHPUT) for variant in variants]
        known_changes = [change for change in changes if change]
        if known_changes:
            groups.append((scene, known_changes))
    return groups


def _short_name(variant: str) -> str:
    """Return a display name that fits into the label of an axis."""
    return words.shortened(words.way(variant), 16)


def drawn(change: Comparison) -> Estimate:
    """Return a ratio as far as it is drawn. A huge interval must not flatten the other bars."""
    ratio = change.ratio
    if change.is_noise:
        return replace(ratio, high=min(ratio.high, words.RANGE_FACTOR * max(1, ratio.median)))
    return ratio if ratio.has_verdict else replace(ratio, high=ratio.median)


def _heading(scene: Scene) -> tuple[list[str], list[str]]:
    """Return the lines of a workload's title, and those that state its baseline."""
    title = scene_names.with_concurrency(scene.title, scene)
    baseline_rate = _throughput_text(scene, scene.baseline)
    subtitle = f"{words.way(scene.baseline)}: {baseline_rate} a second"
    if is_generator_bound(scene, scene.baseline):
        subtitle += ", limited by the load generator"
    title_lines = textwrap.wrap(printable(title), HEADING_CHARACTERS_MAX)
    return title_lines, textwrap.wrap(printable(subtitle), SUBTITLE_CHARACTERS_MAX)


def _heading_bars(scene: Scene) -> float:
    """Return the height of a workload's heading, with the gap above its first bar."""
    title_lines, subtitle_lines = _heading(scene)
    return LINE_BARS * (len(title_lines) + len(subtitle_lines)) + 0.7


def _draw_workload(panel: Axes, top: float, scene: Scene, changes: Sequence[Comparison]) -> None:
    """Draw a workload's title at `top`, and below it a bar for each variant's throughput."""
    title_lines, subtitle_lines = _heading(scene)
    edges = panel.get_yaxis_transform()
    text_style: dict[str, Any] = {"va": "center", "fontsize": 9, "in_layout": False}
    for number, line in enumerate([*title_lines, *subtitle_lines]):
        weight = "bold" if number < len(title_lines) else "normal"
        middle = top + 0.3 + LINE_BARS * number
        panel.text(0, middle, line, transform=edges, weight=weight, **text_style)

    first = top + _heading_bars(scene) + 0.2
    panel.plot([1, 1], [first - 0.5, first + len(changes) - 0.5], ":", color=INK, linewidth=1)
    for number, change in enumerate(changes):
        place = first + number
        _draw_bar(panel, place, change.over, drawn(change), is_wide=change.is_noise)
        name = words.shortened(words.brief_way(change.over, scene.tls_owner), 24)
        panel.text(-0.03, place, name, ha="right", **text_style)
        rate = _throughput_text(scene, change.over)
        panel.text(1, place, rate, transform=edges, ha="right", **text_style)


def _throughput_text(scene: Scene, variant: str) -> str:
    return cells.text(cells.cell_of(scene, variant, st.THROUGHPUT), unit="")


def percentiles(sweep: Sweep) -> Figure:
    """Plot each variant's latency by percentile, at the rate that the summary states."""
    all_costs = sweep.stated.costs if sweep.stated else []
    shown = [
        costs for costs in all_costs if costs.variant not in CONTROLS and not costs.is_overloaded
    ]
    curves = {}
    for number, costs in enumerate(shown):
        # The variants stand side by side, so that their intervals do not cover each other.
        offset = SPREAD * ((number + 0.5) / len(shown) - 0.5)
        points = []
        for place, share in enumerate(SHARES):
            if us := _percentile(costs, share):
                points.append((place + offset, us, False))
        curves[costs.variant] = points
    with style.applied(STYLE):
        figure, panel = draw_curves(curves, sweep.tls_owner)
        panel.set_xticks(range(len(SHARES)), [f"p{100 * share:g}" for share in SHARES])
        _set_latency_axis(panel, curves, "latency, with 95 % intervals", sweep.tls_owner)
        if sweep.stated:
            _mark_noise(panel, sweep.stated, curves)
    return figure


def _mark_noise(panel: Axes, scene: Scene, curves: Curves) -> None:
    """Hollow out each percentile that may equal the baseline's, so that it suggests no ranking."""
    # Rounding a point's position removes its variant's offset, and leaves its percentile's place.
    metric_by_place = list(SHARES.values())
    baseline_by_place = {round(position): us for position, us, _ in curves.get(scene.baseline, ())}
    for variant, colour in style.distinct_colours(curves).items():
        if variant == scene.baseline:
            continue
        for position, us, _ in curves[variant]:
            place = round(position)
            change = scene.between(variant, scene.baseline, metric_by_place[place])
            baseline_us = baseline_by_place.get(place)
            overlaps = baseline_us and us.low <= baseline_us.high and baseline_us.low <= us.high
            is_resolved = change and change.is_resolved
            if overlaps and not is_resolved:
                panel.scatter([position], [us.median], 36, "white", edgecolors=colour, zorder=3)
                baseline = _short_name(scene.baseline)
                panel.set_xlabel(f"a hollow point is within noise of {baseline}", fontsize=9)


def _percentile(costs: Costs, share: float) -> Estimate | None:
    """Return a percentile of the latency, or None if it has no reliable interval."""
    metric = SHARES.get(share)
    if metric is None:
        return None
    us: Estimate | None = getattr(costs, f"{metric}_us")
    return us if us and us.has_verdict else None


def _set_latency_axis(panel: Axes, curves: Curves, label: str, tls_owner: str) -> None:
    """Make the y axis logarithmic, and end it below outliers, which get a label at its top."""
    panel.set_ylabel(label)
    times_by_variant = {}
    for variant, points in curves.items():
        if points:
            times_by_variant[variant] = [us for _, us, _ in points]
    if not times_by_variant:
        return
    low = min(us.low for times in times_by_variant.values() for us in times)
    worst_times = sorted(max(us.high for us in times) for times in times_by_variant.values())
    high = min(worst_times[-1], OUTLIER_FACTOR * median_low(worst_times))
    panel.set_yscale("log")
    latency_range(panel, low, high)
    panel.yaxis.set_minor_locator(NullLocator())
    panel.yaxis.set_major_formatter(FuncFormatter(lambda us, _: words.duration(us)))

    outliers = []
    for variant, times in times_by_variant.items():
        end_us = times[-1].high
        if end_us > high * MARGIN:
            outliers.append(f"{words.way(variant, tls_owner)} reaches {words.duration(end_us)}")
    panel.set_title("\n".join(outliers), fontsize=9)


def latency_range(panel: Axes, low: float, high: float) -> None:
    """Fit a logarithmic y axis to these values and a margin. A long axis gets fewer ticks."""
    panel.set_ylim(low / MARGIN, high * MARGIN)
    ticks_per_decade = (1,) if high > 300 * low else (1, 2, 5)
    panel.yaxis.set_major_locator(LogLocator(subs=ticks_per_decade))


def throughput(sweep: Sweep, most: float | None = None) -> Figure:
    """Plot closed-loop throughput with intervals. `most` fixes the end of the axis."""
    in_flight = scene_names.concurrency(sweep.closed) if sweep.closed else ""
    label = f"{sweep.noun}/s with {in_flight}" if in_flight else f"{sweep.noun}/s"
    figure = bars(sweep.closed, lambda costs: costs.throughput, words.supported, label)
    figure.axes[0].set_xlim(0, None if most is None else most * 1.05)
    figure.axes[0].xaxis.set_major_formatter(EngFormatter(sep=""))
    return figure


def bars(
    scene: Scene | None,
    value: Callable[[Costs], Estimate | None],
    show: Callable[[Estimate], str],
    label: str,
) -> Figure:
    """Draw a bar chart of `value`, with one bar and confidence interval for each variant."""
    all_costs = scene.costs if scene else []
    rows = []
    for costs in all_costs:
        estimate = value(costs)
        if estimate:
            rows.append((costs.variant, estimate, show(estimate)))
    return _draw_bars(rows[::-1], label, scene.tls_owner if scene else "")


def capacity(judged: Judged) -> Figure | None:
    """Plot each variant's share of the baseline's capacity; None unless a search found some."""
    sweep = judged.evidence.sweep
    if not sweep.steps:
        return None
    rows = []
    for variant, variant_capacity in judged.capacity.items():
        if share := variant_capacity.share:
            low = variant_capacity.share_low or share
            high = variant_capacity.share_high or share
            percent = Estimate(share, low, high, 0).scaled(100)
            rows.append((variant, percent, capacity_text.share(variant_capacity)))
    if not rows:
        return None
    label = f"% of {_short_name(sweep.baseline)}'s capacity, with 95 % intervals"
    return _draw_bars(rows[::-1], label, sweep.tls_owner)


def _draw_bars(rows: Sequence[tuple[str, Estimate, str]], label: str, tls_owner: str) -> Figure:
    """Draw a bar for each row of a variant, its value and that value as text, from the bottom."""
    with style.applied(STYLE):
        figure = Figure((WIDTH_INCHES, 0.7 + ROW_INCHES * len(rows)), layout="constrained")
        panel = figure.subplots()
        for place, (variant, value, value_text) in enumerate(rows):
            panel.barh(place, value.median, 0.36, color=style.setup_colour(variant))
            panel.plot([value.low, value.high], [place, place], color=INK, linewidth=1.5)
            text = f"{words.way(variant, tls_owner)}: {value_text}"
            panel.annotate(text, (0, place + 0.26), (3, 0), textcoords="offset points")
        panel.set(xlabel=label, yticks=[], ylim=(-0.4, len(rows) - 0.2 if rows else 1))
        panel.set_xlim(0, None)
        panel.locator_params(axis="x", nbins=5)
    return figure


def cpu_per_call(scene: Scene) -> Figure:
    """Plot the CPU time per call, split between the server and its proxy or edge."""
    label = "CPU µs per call on the server's side"
    figure = bars(
        scene, lambda costs: costs.server_cpu_us, lambda us: f"{words.supported(us)} µs", label
    )
    # The proxy's part is hatched over the end of each bar. The bars count from the bottom.
    shown = [costs for costs in reversed(scene.costs) if costs.server_cpu_us]
    server_us = [costs.role_cpu_us.get("broker", 0.0) for costs in shown]
    proxy_us = [costs.role_cpu_us.get("server_proxy", 0.0) for costs in shown]
    with style.applied(STYLE):
        hatch: dict[str, Any] = {"hatch": "///", "edgecolor": "white", "linewidth": 0}
        figure.axes[0].barh(range(len(shown)), proxy_us, 0.36, server_us, fill=False, **hatch)
        if any(proxy_us):
            key = Patch(facecolor=INK, label="proxy or edge", **hatch)
            figure.axes[0].legend(handles=[key], loc="upper right", frameon=False)
    return figure


def latency(sweep: Sweep, share: float = 0.99) -> Figure:
    """A percentile of the response time against the offered rate; at a single rate as bars.

    The p99 is that of all requests, and comes with the budget, the capacity search and the
    sustained loads.
    """
    percentile = partial(_percentile, share=share)
    if len(sweep.rates) == 1:
        label = f"p{100 * share:g} latency in µs at {sweep.rates[0].rate:,.0f} {sweep.noun}/s"
        return bars(sweep.rates[0], percentile, words.supported_duration, label)
    with style.applied(STYLE):
        is_p99 = SHARES.get(share) == st.P99
        curves = _p99_curves(sweep) if is_p99 else _curves_by_rate(sweep, percentile)
        figure, panel = _plot_against_rate(sweep, curves)
        _set_latency_axis(panel, curves, f"p{100 * share:g} latency", sweep.tls_owner)
        if is_p99 and panel.lines:
            _draw_budget_and_sustained_loads(panel, sweep, style.distinct_colours(curves))
    return figure


def _p99_curves(sweep: Sweep) -> Curves:
    """Return each variant's p99 at the shared rates, continued by its capacity search."""
    curves = _curves_by_rate(sweep, _judged_p99)
    return {variant: [*curves[variant], *_search_points(sweep, variant)] for variant in curves}


def _search_points(sweep: Sweep, variant: str) -> Iterator[tuple[float, Estimate, bool]]:
    """Yield a point for each group of similar rates in a capacity search, beyond the shared rates.

    The point has the p99 that three of four windows met, which is the test of the search.
    """
    steps = (step for step in sweep.steps if step.variant == variant)
    rates_and_p99s = sorted((step.rate, step.p99_us) for step in steps if step.p99_us)
    for group in np.array_split(np.array(rates_and_p99s), STAIRCASE_GROUPS):
        if len(group) == 0:
            continue
        rate = float(np.median(group[:, 0]))
        us = float(np.quantile(group[:, 1], 0.75))
        if all(rate > (scene.rate or 0) for scene in sweep.rates):
            yield rate, Estimate(us, us, us, 0), False


def _judged_p99(costs: Costs) -> Estimate | None:
    """Return the p99 that a rate is judged by, as a bare point if it has no reliable interval."""
    tail = costs.overall
    if tail is None or not tail.p99_us:
        return None
    interval = tail.p99_interval
    if interval and interval.has_verdict:
        return interval
    return Estimate(tail.p99_us, tail.p99_us, tail.p99_us, costs.blocks)


def _draw_budget_and_sustained_loads(panel: Axes, sweep: Sweep, colours: Mapping[str, str]) -> None:
    """Draw the budget as a line and each sustained load as a star, and keep them in view."""
    heights_us = []
    if sweep.budget_s:
        budget_us = 1e6 * sweep.budget_s
        heights_us.append(budget_us)
        panel.axhline(budget_us, color=INK, linestyle=":", linewidth=1.5)
        label = f"budget: {words.duration(budget_us)}"
        edges = panel.get_yaxis_transform()
        panel.text(0.01, budget_us, label, transform=edges, ha="left", va="bottom", fontsize=9)
    for scene in (*sweep.rates, *sweep.sustained_loads):
        for costs in scene.costs:
            p99_us = costs.sustained.p99_us if costs.sustained else None
            colour = colours.get(costs.variant)
            if p99_us and colour:
                heights_us.append(p99_us)
                panel.plot(scene.rate or 0, p99_us, "*", ms=13, color=colour, mec=INK, mew=0.5)
    # The limits include the margin, which `latency_range` adds again.
    low, high = panel.get_ylim()
    latency_range(panel, min([low * MARGIN, *heights_us]), max([high / MARGIN, *heights_us]))


def cores(sweep: Sweep) -> Figure:
    """The cores that the server's side uses, against the offered rate; at a single rate as bars."""
    if len(sweep.rates) == 1:
        label = f"server cores at {sweep.rates[0].rate:,.0f} {sweep.noun}/s"
        return bars(sweep.rates[0], _server_cores, lambda used: f"{used.median:.2f}", label)
    with style.applied(STYLE):
        figure, panel = _plot_against_rate(sweep, _curves_by_rate(sweep, _server_cores))
        panel.set(ylabel="server cores", ylim=(0, None))
    return figure


def _server_cores(costs: Costs) -> Estimate | None:
    """Return the cores used. They have no interval of their own, and get that of the CPU time."""
    cpu_us = costs.server_cpu_us
    if not (cpu_us and costs.server_cores):
        return None
    return cpu_us.scaled(costs.server_cores / cpu_us.median)


def svg(figure: Figure, name: str, described: str) -> str:
    """Render a chart as inline SVG whose labels take the page's text colour."""
    with style.applied(STYLE):
        return style.svg(figure, name, described).replace(INK, "currentColor")


def _curves_by_rate(sweep: Sweep, value: Callable[[Costs], Estimate | None]) -> Curves:
    """Return each variant's `value` at the offered rates, without the controls."""
    curves = {}
    for variant in sweep.by_choice(sweep.variants):
        if variant in CONTROLS:
            continue
        points = []
        for scene in sweep.rates:
            costs = scene.of(variant)
            if costs and (estimate := value(costs)):
                points.append((scene.rate or 0, estimate, costs.is_overloaded))
        curves[variant] = points
    return curves


def _plot_against_rate(sweep: Sweep, curves: Curves) -> tuple[Figure, Axes]:
    figure, panel = draw_curves(curves, sweep.tls_owner)
    if panel.lines:
        panel.set_xscale("log")
        offered = FixedLocator([scene.rate or 0 for scene in sweep.rates])
        panel.xaxis.set_major_locator(LogLocator(subs=(1, 2, 5)) if sweep.steps else offered)
        panel.xaxis.set_minor_locator(NullLocator())
        panel.xaxis.set_major_formatter(EngFormatter(sep=""))
    panel.set_xlabel(f"offered {sweep.noun}/s")
    panel.tick_params(axis="x", labelsize=9)
    return figure, panel


def draw_curves(curves: Curves, tls_owner: str) -> tuple[Figure, Axes]:
    """Draw each variant's curve with a legend and a grid, and leave the axes to the caller."""
    figure = Figure((WIDTH_INCHES, PLOT_INCHES + 0.11 * len(curves)), layout="constrained")
    panel = figure.subplots()
    for variant, colour in style.distinct_colours(curves).items():
        _draw_curve(panel, variant, colour, curves[variant], tls_owner)
    if panel.lines:
        figure.legend(
            loc="outside lower center",
            ncols=2,
            frameon=False,
            fontsize=9,
            columnspacing=1,
            handlelength=1.6,
        )
    panel.grid(visible=True, color=GRID)
    return figure, panel


def _draw_curve(
    panel: Axes,
    variant: str,
    colour: str,
    points: Sequence[tuple[float, Estimate, bool]],
    tls_owner: str,
) -> None:
    """Draw one variant's curve, with a ring around each point of overload."""
    if not points:
        return
    positions = [position for position, _, _ in points]
    values = [value for _, value, _ in points]
    lows = [value.low for value in values]
    highs = [value.high for value in values]
    panel.vlines(positions, lows, highs, color=colour, linewidth=1)

    is_dashed = variant.startswith((st.MTLS, st.PROXY_MTLS, st.PROXY_MESH, st.PROXY_SIDECARS))
    dashes = "--" if is_dashed else "-"
    marker = style.marker(variant) or "D"
    medians = [value.median for value in values]
    label = words.way(variant, tls_owner)
    panel.plot(positions, medians, dashes, color=colour, marker=marker, ms=4, label=label)

    rings = [(position, value.median) for position, value, is_overloaded in points if is_overloaded]
    if rings:
        ring_positions, ring_medians = zip(*rings, strict=True)
        panel.plot(ring_positions, ring_medians, "o", ms=11, mfc="none", mec=colour)
