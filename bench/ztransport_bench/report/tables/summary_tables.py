"""The summary's tables of absolute figures, with a row for each variant or for each load."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

from ztransport_bench.report.format import cells, words
from ztransport_bench.report.format.cells import Cell
from ztransport_bench.report.format.words import Grid, Heading
from ztransport_bench.report.tables import workload_tables
from ztransport_bench.stats import scene_names
from ztransport_bench.stats import statistics as st
from ztransport_bench.stats.statistics import Scene
from ztransport_bench.stats.sweep import EVERY_HOP, FIRST_HOP, Sweep, paired

GROUP_TITLES = {EVERY_HOP: "Every hop encrypted", FIRST_HOP: "First hop only"}
UNSURE = "unsure"
_LATENCY_TITLES = {st.P50: "median", st.P90: "p90", st.P99: "p99"}
_METRIC_TITLES = {st.P50: "median latency", st.SERVER_CPU: "server CPU"}

IsReady = Callable[[Scene], bool]
"""Says whether a load's figures may be shown yet. A provisional result hides the others."""


class Section(NamedTuple):
    """A table of the summary, and the sentence below it, if any."""

    grid: Grid
    remark: str = ""


class Table(NamedTuple):
    """A `Section` that still lacks its legend, and the cells which that must explain."""

    grid: Grid
    remark: str
    cells: list[Cell]


class Column(NamedTuple):
    """One metric under one load."""

    scene: Scene
    metric: str
    heading: Heading


def always_ready(_: Scene) -> bool:
    """The `IsReady` of a run that has ended."""
    return True


def by_variant(sweep: Sweep, closed: Sequence[Scene], is_ready: IsReady = always_ready) -> Table:
    """Tabulate each variant's throughput in the `closed` loops, its latency and its CPU time."""
    columns = columns_of(sweep, closed)
    variants = rows_of(sweep, columns)
    table = []
    for scene, metric, _ in columns:
        table.append([_cell(scene, variant, metric, is_ready) for variant in variants])
    texts = []
    for column, column_cells in zip(columns, table, strict=True):
        unit = cells.unit_of(column_cells, column.metric)
        texts.append([cells.text(cell, unit) for cell in column_cells])

    rows = []
    group = ""
    has_groups = sweep.is_cluster and any(map(sweep.has_plaintext_inside, variants))
    for number, variant in enumerate(variants):
        if has_groups and sweep.choice_of(variant) != group:
            group = sweep.choice_of(variant)
            rows.append([GROUP_TITLES[group], *("" for _ in columns)])
        indent = "  " if group else ""
        rows.append([indent + row_name(sweep, variant), *(column[number] for column in texts)])

    remarks = []
    if st.MTLS in _variants_in(columns) and st.MTLS not in variants:
        remarks.append("Mutual TLS is within noise of TLS.")
    if any(column.metric == st.SERVER_CPU for column in columns):
        proxies = ", with the proxies" if any(map(words.proxy, variants)) else ""
        remarks.append(f"Server CPU is per {sweep.singular_noun}{proxies}.")
        if sweep.has_targets and sweep.has_cpu_times:
            remarks.append("It includes the work for other clients.")
    if sweep.client:
        remarks += _client_cpu_remark(sweep, variants)
    headers = ["", *(column.heading for column in columns)]
    return Table(
        Grid(headers, rows), " ".join(remarks), [cell for column in table for cell in column]
    )


def _client_cpu_remark(sweep: Sweep, variants: Sequence[str]) -> list[str]:
    """State the CPU time of the user's client, under the load of the servers' column."""
    scene = sweep.stated or sweep.closed
    parts = []
    for variant in variants:
        costs = scene.of(variant) if scene else None
        if costs and (cpu_us := costs.role_cpu_us.get("generator")):
            parts.append(f"{words.duration(cpu_us)} with {row_name(sweep, variant)}")
    if not parts:
        return []
    return [f"The load generator is your client, whose CPU time is apart: {words.listed(parts)}."]


def columns_of(sweep: Sweep, closed: Sequence[Scene]) -> list[Column]:
    """List the columns of `by_variant`. One in which no variant has a figure is left out."""
    columns: list[Column] = []
    for scene in closed:
        title = scene_names.concurrency(scene) or "at full load"
        if columns:
            title = title.removesuffix(" in flight")
        columns.append(Column(scene, st.THROUGHPUT, Heading.of(title, f"{sweep.noun} a second")))
    if sweep.stated:
        rate = f"at {sweep.stated.rate or 0:,.0f}/s"
        for metric in _latency_metrics(sweep.stated):
            heading = Heading.of(_LATENCY_TITLES[metric], f"latency {rate}")
            columns.append(Column(sweep.stated, metric, heading))
        columns.append(Column(sweep.stated, st.SERVER_CPU, Heading.of(rate, "server CPU")))
    elif sweep.closed:
        heading = Heading.of("at full load", "server CPU")
        columns.append(Column(sweep.closed, st.SERVER_CPU, heading))
    return [column for column in columns if _has_content(column)]


def _latency_metrics(scene: Scene) -> list[str]:
    """Choose the median and the p99, or the p90 if there are too few messages for a p99."""
    has_p99 = any(cells.figure_of(costs, st.P99) for costs in scene.costs)
    return [st.P50, st.P99 if has_p99 else st.P90]


def _has_content(column: Column) -> bool:
    """Throughput and the median always have a column, so that no variant is without a row."""
    if column.metric in (st.THROUGHPUT, st.P50):
        return True
    return any(cells.figure_of(costs, column.metric) for costs in column.scene.costs)


def rows_of(sweep: Sweep, columns: Sequence[Column]) -> list[str]:
    """List the variants that get a row, grouped by the hops that they encrypt."""
    variants = [variant for variant in _variants_in(columns) if variant != st.TWIN_2]
    if st.MTLS in variants and not sweep.has_targets and _is_mutual_tls_like_tls(columns):
        variants.remove(st.MTLS)
    return sweep.by_choice(variants)


def _variants_in(columns: Sequence[Column]) -> list[str]:
    variants = (costs.variant for column in columns for costs in column.scene.costs)
    return list(dict.fromkeys(variants))


def _is_mutual_tls_like_tls(columns: Sequence[Column]) -> bool:
    """After its handshake mutual TLS is TLS, and would beat it by chance in half of its cells."""
    for scene, metric, _ in columns:
        if scene.obstacle(st.MTLS, st.TLS):
            return False
        if metric == st.P99:
            if _have_distinct_p99s(scene):
                return False
            continue
        comparison = paired(scene, st.MTLS, st.TLS, metric)
        if comparison is None or not cells.has_enough_samples(comparison):
            return False
        if cells.is_significant(comparison):
            return False
    return True


def _have_distinct_p99s(scene: Scene) -> bool:
    """Whether the row of TLS would hide the p99 of mutual TLS, since their intervals are apart."""
    tls, mtls = (cells.p99_interval(scene.of(variant)) for variant in (st.TLS, st.MTLS))
    return bool(tls and mtls and (tls[1] < mtls[0] or mtls[1] < tls[0]))


def row_name(sweep: Sweep, variant: str) -> str:
    """Name a variant as the summary's rows and its advice do."""
    if sweep.has_targets or words.proxy(variant):
        return words.way(variant)
    if variant == st.TWIN_1:
        return "plaintext again (control)"
    if variant == st.TLS and sweep.has_two_choices:
        return "TLS in the processes"
    return words.brief_way(variant)


def by_load(
    sweep: Sweep,
    variants: Sequence[str],
    scenes: Mapping[str, Scene],
    metric: str,
    is_ready: IsReady = always_ready,
    remark: str = "",
) -> Table:
    """Tabulate one metric with a column for each variant. `scenes` has the rows by their titles."""
    all_cells = []
    rows = []
    for row_title, scene in scenes.items():
        row_cells = [_cell(scene, variant, metric, is_ready) for variant in variants]
        all_cells += row_cells
        unit = cells.unit_of(row_cells, metric)
        rows.append([row_title, *(cells.text(cell, unit) for cell in row_cells)])
    title = _METRIC_TITLES.get(metric, f"{sweep.noun} a second")
    headers = [title, *workload_tables.headings(sweep, variants)]
    return Table(Grid(headers, rows), remark, all_cells)


def finished(tables: Sequence[Table], sweep: Sweep) -> list[Section]:
    """Drop the empty tables, and put one legend for all the others below the last."""
    sections = [Section(grid, remark) for grid, remark, _ in tables if grid.rows]
    if legend := cells.legend((cell for table in tables for cell in table.cells), sweep.baseline):
        grid, remark = sections.pop()
        sections.append(Section(grid, f"{legend} {remark}".rstrip()))
    return sections


def _cell(scene: Scene, variant: str, metric: str, is_ready: IsReady) -> Cell:
    return cells.cell_of(scene, variant, metric) if is_ready(scene) else Cell(word=UNSURE)
