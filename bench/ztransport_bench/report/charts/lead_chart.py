"""The chart that leads the README, the page and the notebook.

It has each variant's path beside its throughput, median latency and CPU time. Its rows and figures
are those of the summary's table, without the control. Nothing in it is filled with the colour of
paper, so it suits any background. All positions are in inches from the top left corner.
"""

from __future__ import annotations

import textwrap
from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import pairwise
from typing import Any, NamedTuple

from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.patches import FancyBboxPatch

from ztransport_bench.plan import topology
from ztransport_bench.plan.variants import CONTROLS, MTLS, PLAIN, TLS, VARIANTS
from ztransport_bench.record import recorded_cores
from ztransport_bench.report.charts import plots, style
from ztransport_bench.report.format import cells, words
from ztransport_bench.report.tables import summary_tables
from ztransport_bench.report.text import conditions, core_notes, handshake_notes, summary_warnings
from ztransport_bench.stats import coverage, scene_names
from ztransport_bench.stats import statistics as st
from ztransport_bench.stats.statistics import Scene, Summary
from ztransport_bench.stats.sweep import Sweep, main_sweep

CAPTION = "Throughput, latency and CPU time"
_LINK_NAMES = {PLAIN: "plaintext", TLS: "TLS", MTLS: "mutual TLS"}
_MARGIN = 0.05
_COLUMN_WIDTH = 1.6
_NARROW_COLUMN_WIDTH = 1.45
_BAR_SHARE = 0.88
"""The longest bar of a column fills this share of its width."""
_BOX_HEIGHT = 0.22
_LINK_WIDTH = 0.2
_LINE_HEIGHT = 0.22
_CHARACTER_WIDTH = 0.068
"""The room for a character of small text. It is not measured, because a browser picks the font."""
_SMALL_POINTS = 8.5


class _Stop(NamedTuple):
    """A process on a variant's path, and the security of the link that leads to it."""

    role: str
    label: str
    security: str = PLAIN
    is_proxy: bool = False


class _Column(NamedTuple):
    """One metric, with a cell for each variant."""

    title: str
    subtitle: str
    unit: str
    cells: dict[str, cells.Cell]


class _Layout(NamedTuple):
    """Where the parts of a row go."""

    boxes: dict[str, tuple[float, float]]
    """The left and right edge of each role's box, which is in the same place in every path."""
    column_lefts: list[float]
    column_width: float
    bar_drop: float
    """How far a row's bars are below its path."""
    width: float


def chart(summary: Summary) -> Figure | None:
    """Draw the chart; None unless the run compares its own variants at one rate."""
    return _draw(summary, is_narrow=False)


def narrow_chart(summary: Summary) -> Figure | None:
    """Like `chart`, but with the bars below each path, to fit a phone."""
    return _draw(summary, is_narrow=True)


def _draw(summary: Summary, *, is_narrow: bool) -> Figure | None:
    sweep = main_sweep(summary)
    if sweep.has_targets or sweep.stated is None or sweep.asks_capacity:
        return None
    if summary.scenario.sizes or summary.scenario.is_rate_sweep:
        return None
    table_columns = summary_tables.columns_of(sweep, [sweep.closed] if sweep.closed else [])
    table_rows = summary_tables.rows_of(sweep, table_columns)
    variants = [name for name in table_rows if name in VARIANTS and name not in CONTROLS]
    if len(variants) < 2:
        return None

    paths = {variant: _path(summary, sweep, variant) for variant in variants}
    columns = list(_columns(sweep, table_columns, variants))
    layout = _lay_out(list(paths.values()), len(columns), is_narrow=is_narrow)
    with style.applied(plots.STYLE):
        figure = Figure()
        panel = figure.add_axes((0, 0, 1, 1))
        panel.set_axis_off()
        top = _draw_headings(panel, layout, columns)
        top = _draw_rows(panel, layout, top, sweep, paths, columns)
        top = _draw_link_legend(panel, top, list(paths.values()))
        top = _draw_notes(panel, layout, top, _notes(summary, sweep, variants, columns))
        panel.set(xlim=(-_MARGIN, layout.width + _MARGIN), ylim=(top, 0))
        figure.set_size_inches(layout.width + 2 * _MARGIN, top)
    return figure


def _path(summary: Summary, sweep: Sweep, variant: str) -> list[_Stop]:
    """List the processes that a request passes. All brokers share the last box."""
    brokers = recorded_cores.broker_count(summary.manifest, sweep.workload)
    entry = "gateway" if sweep.has_gateway else "broker"
    stops = [_Stop("client", "client")]
    for process in replace(VARIANTS[variant], is_cluster=sweep.is_cluster).path(entry):
        role = process.role
        is_proxy = role.program in ("proxy", "edge")
        if role.program == "proxy":
            label = words.proxy(variant).removeprefix("the built-in ")
        elif sweep.program:
            label = words.shortened(sweep.program, 16)
        elif role.program == "broker" and sweep.workload in summary.scenario.grpc:
            label = "server"
        elif role == topology.INNER_BROKER and brokers > 1:
            label = f"{brokers} brokers"
        else:
            label = role.title
        stops.append(_Stop(role.name, label, process.listens, is_proxy))
    return stops


def _columns(
    sweep: Sweep, table_columns: Sequence[summary_tables.Column], variants: Sequence[str]
) -> Iterator[_Column]:
    for scene, metric, _ in table_columns:
        if headings := _headings(sweep, scene, metric):
            by_variant = {variant: cells.cell_of(scene, variant, metric) for variant in variants}
            yield _Column(*headings, cells.unit_of(by_variant.values(), metric), by_variant)


def _headings(sweep: Sweep, scene: Scene, metric: str) -> tuple[str, str] | None:
    """Return a column's title and subtitle; None for a metric that only the table has."""
    if metric == st.THROUGHPUT:
        return (
            "Throughput",
            f"{sweep.noun} a second,\n{scene_names.concurrency(scene) or 'at full load'}",
        )
    rate = f"{scene.rate or 0:,.0f}"
    if metric == st.P50:
        return "Median latency", f"at {rate} {sweep.noun}\na second"
    if metric == st.SERVER_CPU:
        has_proxy = any("server_proxy" in costs.role_cpu_us for costs in scene.costs)
        parts = summary_tables.server_name(sweep) + (" + proxy (pale)" if has_proxy else "")
        return "CPU time", f"per {sweep.singular_noun} at {rate}/s,\n{parts}"
    return None


def _notes(
    summary: Summary, sweep: Sweep, variants: Sequence[str], columns: Sequence[_Column]
) -> list[str]:
    """Explain the marks and the conditions, because the chart is also shown without its page."""
    scenes = [scene for scene in (sweep.closed, sweep.stated) if scene]
    shown_cells = [cell for column in columns for cell in column.cells.values()]
    notes = [cells.legend(shown_cells, sweep.baseline)]
    if MTLS in sweep.variants and MTLS not in variants:
        notes.append("Mutual TLS is within noise of TLS.")
    if recorded_cores.broker_count(summary.manifest, sweep.workload) > 1:
        notes.append("The brokers reach each other as the gateway reaches them.")
    notes += summary_warnings.troubles(summary, scenes)
    notes += conditions.setting(summary)
    notes += handshake_notes.key_exchange(summary.manifest, scenes)
    notes.append(core_notes.sentences(summary.manifest, scenes))
    if any(scene.rough for scene in scenes):
        notes.append("Other load disturbed the run, so the figures are rough.")
    elif coverage.machine(summary) == coverage.BUSY:
        notes.append("The machine was busy.")
    return [note for note in notes if note]


def _lay_out(paths: Sequence[Sequence[_Stop]], column_count: int, *, is_narrow: bool) -> _Layout:
    boxes = {}
    left = 0.0
    for role in _roles_in_order(paths):
        characters = max(len(stop.label) for path in paths for stop in path if stop.role == role)
        right = left + _CHARACTER_WIDTH * (characters + 1.8)
        boxes[role] = (left, right)
        left = right + _LINK_WIDTH
    paths_width = left - _LINK_WIDTH

    if is_narrow:
        column_width = max(_NARROW_COLUMN_WIDTH, paths_width / column_count)
        first_left = 0.0
        bar_drop = 2.3 * _LINE_HEIGHT
    else:
        column_width = _COLUMN_WIDTH
        first_left = paths_width + 2 * _LINK_WIDTH
        bar_drop = 0.0
    lefts = [first_left + number * column_width for number in range(column_count)]
    return _Layout(boxes, lefts, column_width, bar_drop, lefts[-1] + column_width)


def _roles_in_order(paths: Sequence[Sequence[_Stop]]) -> list[str]:
    """Merge the roles of all paths. A new role goes directly before the next one of its path."""
    roles = [paths[0][-1].role]
    for path in paths:
        for later, earlier in pairwise(reversed(path)):
            if earlier.role not in roles:
                roles.insert(roles.index(later.role), earlier.role)
    return roles


def _write(panel: Axes, left: float, middle: float, text: str, **settings: Any) -> None:
    panel.text(left, middle, text, va="center_baseline", **settings)


def _draw_headings(panel: Axes, layout: _Layout, columns: Sequence[_Column]) -> float:
    """Like the other parts that are drawn from top to bottom, it returns where the next begins."""
    for left, column in zip(layout.column_lefts, columns, strict=True):
        _write(panel, left, 0.13, column.title, weight="bold", size=10.5)
        panel.text(left, 0.27, column.subtitle, va="top", size=_SMALL_POINTS)
    return 0.64


def _draw_rows(
    panel: Axes,
    layout: _Layout,
    top: float,
    sweep: Sweep,
    paths: dict[str, list[_Stop]],
    columns: Sequence[_Column],
) -> float:
    group = ""
    has_groups = any(map(sweep.has_plaintext_inside, paths))
    _draw_rule(panel, layout, top)
    for variant, path in paths.items():
        if has_groups and sweep.choice_of(variant) != group:
            group = sweep.choice_of(variant)
            if variant != next(iter(paths)):
                _draw_rule(panel, layout, top)
            _write(panel, 0, top + 0.16, summary_tables.GROUP_TITLES[group], weight="bold")
            top += _LINE_HEIGHT
        _write(panel, 0, top + 0.16, summary_tables.row_name(sweep, variant))
        middle = top + 0.18 + _LINE_HEIGHT
        colour = style.setup_colour(variant)
        _draw_path(panel, layout, middle, path, colour)
        middle += layout.bar_drop
        for left, column in zip(layout.column_lefts, columns, strict=True):
            _draw_cell(panel, layout, left, middle, column, variant)
        top = middle + _LINE_HEIGHT
    _draw_rule(panel, layout, top)
    return top


def _draw_rule(panel: Axes, layout: _Layout, height: float) -> None:
    panel.plot([0, layout.width], [height, height], color=plots.GRID, linewidth=0.8)


def _draw_path(
    panel: Axes, layout: _Layout, middle: float, path: Sequence[_Stop], proxy_colour: str
) -> None:
    for source, destination in pairwise(path):
        _, start = layout.boxes[source.role]
        end, _ = layout.boxes[destination.role]
        _draw_link(panel, start, end, middle, destination.security)
    for stop in path:
        left, right = layout.boxes[stop.role]
        colour = proxy_colour if stop.is_proxy else style.GREY
        box = FancyBboxPatch(
            (left, middle - _BOX_HEIGHT / 2),
            right - left,
            _BOX_HEIGHT,
            boxstyle="round,pad=0,rounding_size=0.04",
            facecolor=f"{colour}1a",  # The last two digits make it almost transparent.
            edgecolor=colour,
            linewidth=0.8,
        )
        panel.add_patch(box)
        _write(panel, (left + right) / 2, middle, stop.label, ha="center", size=_SMALL_POINTS)


def _draw_link(panel: Axes, start: float, end: float, middle: float, security: str) -> None:
    """Draw plaintext as a dotted line, TLS as a thick one, and mutual TLS as a double one."""
    line: dict[str, Any] = {"color": plots.INK, "solid_capstyle": "butt"}
    if security == PLAIN:
        panel.plot([start, end], [middle, middle], ":", linewidth=1, **line)
    elif security == TLS:
        panel.plot([start, end], [middle, middle], linewidth=3, **line)
    else:
        for height in (middle - 0.025, middle + 0.025):
            panel.plot([start, end], [height, height], linewidth=2, **line)


def _draw_cell(
    panel: Axes, layout: _Layout, left: float, middle: float, column: _Column, variant: str
) -> None:
    """Write a cell above its bar. Bars begin at zero, and a cell without a figure has none."""
    cell = column.cells[variant]
    _write(panel, left, middle - _LINE_HEIGHT, cells.split_text(cell, column.unit), weight="bold")
    if not cell.figure:
        return
    largest = max(other.figure or 0 for other in column.cells.values())
    length = _BAR_SHARE * layout.column_width * cell.figure / largest
    colour = style.setup_colour(variant)
    own_length = length * cell.shares[0] / sum(cell.shares) if cell.shares else length
    panel.barh(middle, own_length, 0.18, left, color=colour)
    if cell.shares:
        panel.barh(middle, length - own_length, 0.18, left + own_length, color=colour, alpha=0.4)


def _draw_link_legend(panel: Axes, top: float, paths: Sequence[Sequence[_Stop]]) -> float:
    securities = {stop.security for path in paths for stop in path[1:]}
    middle = top + 0.18
    left = 0.0
    for security, name in _LINK_NAMES.items():
        if security in securities:
            _draw_link(panel, left, left + 0.3, middle, security)
            _write(panel, left + 0.38, middle, name, size=_SMALL_POINTS)
            left += 0.6 + _CHARACTER_WIDTH * len(name)
    return middle + 0.1


def _draw_notes(panel: Axes, layout: _Layout, top: float, notes: Sequence[str]) -> float:
    for line in textwrap.wrap(" ".join(notes), int(layout.width / _CHARACTER_WIDTH)):
        _write(panel, 0, top + 0.1, line, size=_SMALL_POINTS)
        top += 0.17
    return top + _MARGIN
