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
from ztransport_bench.stats.sweep import EVERY_HOP, FIRST_HOP, Sweep, paired, tail_metric

GROUP_TITLES = {EVERY_HOP: "Every hop encrypted", FIRST_HOP: "First hop only"}
UNSURE = "unsure"
_ROOMY_COLUMNS_MAX = 4
"""With more columns and that of memory, only brief headings fit the terminal."""
_LATENCY_TITLES = {st.P50: "median", st.P90: "p90", st.P99: "p99"}
_METRIC_TITLES = {
    st.P50: "median latency",
    st.P90: "p90 latency",
    st.P99: "p99 latency",
    st.SERVER_CPU: "server CPU",
}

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
    """Tabulate each variant's throughput in the `closed` loops, latency, CPU time and memory."""
    columns = columns_of(sweep, closed)
    variants = rows_of(sweep, columns)
    table = []
    for scene, metric, _ in columns:
        table.append([_cell(scene, variant, metric, is_ready) for variant in variants])
    texts = []
    for column, column_cells in zip(columns, table, strict=True):
        unit = cells.unit_of(column_cells, column.metric)
        texts.append([cells.text(cell, unit) for cell in column_cells])
    headings = [column.heading for column in columns]
    if memory := memory_texts(sweep, variants):
        texts.append(memory)
        headings = _with_memory_heading(headings)

    rows = []
    for number, variant in enumerate(variants):
        rows.append([row_name(sweep, variant), *(column[number] for column in texts)])
    grid = grouped(sweep, variants, Grid(["", *headings], rows))
    remark = " ".join(_remarks(sweep, columns, variants))
    return Table(grid, remark, [cell for column in table for cell in column])


def grouped(sweep: Sweep, variants: Sequence[str], grid: Grid) -> Grid:
    """Title the rows of a cluster's variants by the hops that they encrypt, if any leaves one out.

    `grid` has a row for each of `variants`, which are in the order of `Sweep.by_choice`.
    """
    if not (sweep.is_cluster and any(map(sweep.has_plaintext_inside, variants))):
        return grid
    rows = []
    group = ""
    for variant, (name, *texts) in zip(variants, grid.rows, strict=True):
        if sweep.choice_of(variant) != group:
            group = sweep.choice_of(variant)
            rows.append([GROUP_TITLES[group], *("" for _ in texts)])
        rows.append([f"  {name}" if group else name, *texts])
    return Grid(grid.headers, rows)


def memory_texts(sweep: Sweep, variants: Sequence[str]) -> list[str]:
    """Format each variant's memory under the load of its CPU time; empty if none is known."""
    scene = sweep.stated or sweep.closed
    sizes = []
    for variant in variants:
        costs = scene.of(variant) if scene else None
        sizes.append(costs.server_memory_bytes if costs else None)
    return [cells.mebibytes(size) for size in sizes] if any(sizes) else []


def _with_memory_heading(headings: Sequence[Heading]) -> list[Heading]:
    """Append the memory's heading, which joins the group of the CPU time if space is short."""
    *others, last = headings
    if len(headings) > _ROOMY_COLUMNS_MAX and last.choice == _METRIC_TITLES[st.SERVER_CPU]:
        load = str(last)
        return [*others, Heading.of("CPU", load), Heading.of("MiB", load)]
    return [*headings, Heading.of("MiB", "memory")]


def _remarks(sweep: Sweep, columns: Sequence[Column], variants: Sequence[str]) -> list[str]:
    remarks = []
    if st.MTLS in _variants_in(columns) and st.MTLS not in variants:
        remarks.append("Mutual TLS is within noise of TLS.")
    if any(column.metric == st.SERVER_CPU for column in columns):
        memory = " and MiB is memory" if memory_texts(sweep, variants) else ""
        proxies = ", with the proxies" if any(map(words.proxy, variants)) else ""
        remarks.append(f"Server CPU is per {sweep.singular_noun}{memory}{proxies}.")
        if sweep.has_targets and sweep.has_cpu_times:
            remarks.append("It includes the work for other clients.")
    if sweep.client:
        remarks += _client_cpu_remark(sweep, variants)
    return remarks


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
    return [f"The load generator is your client, which itself needs {words.listed(parts)}."]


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
        for metric in latency_metrics(sweep, [sweep.stated]):
            heading = Heading.of(_LATENCY_TITLES[metric], f"latency {rate}")
            columns.append(Column(sweep.stated, metric, heading))
        columns.append(Column(sweep.stated, st.SERVER_CPU, Heading.of(rate, "server CPU")))
    elif sweep.closed:
        heading = Heading.of("at full load", "server CPU")
        columns.append(Column(sweep.closed, st.SERVER_CPU, heading))
    return [column for column in columns if _has_content(column)]


def latency_metrics(sweep: Sweep, scenes: Sequence[Scene]) -> list[str]:
    """Choose the median and the tail that compares.

    A p90 hides a pause, so the user's code and a budget also get the p99's interval.
    """
    tail = tail_metric(scenes)
    has_p99 = any(cells.figure_of(costs, st.P99) for scene in scenes for costs in scene.costs)
    if tail == st.P90 and has_p99 and (sweep.has_users_code or sweep.budget_s):
        return [st.P50, st.P90, st.P99]
    return [st.P50, tail]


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
        if _have_distinct_p99s(scene):
            return False
        if metric == st.P99 and not scene.has_high_priority:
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
