"""The summary's tables of absolute figures, with a row for each variant or for each load."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

from ztransport_bench.report.format import cells, words
from ztransport_bench.report.format.cells import Cell
from ztransport_bench.report.format.words import PLUS, Grid, Heading
from ztransport_bench.report.tables import workload_tables
from ztransport_bench.stats import break_even, scene_names
from ztransport_bench.stats import statistics as st
from ztransport_bench.stats.intervals import TIE_SHARE
from ztransport_bench.stats.statistics import Scene
from ztransport_bench.stats.sweep import EVERY_HOP, FIRST_HOP, Sweep, paired, tail_metric

GROUP_TITLES = {EVERY_HOP: "Every hop encrypted", FIRST_HOP: "First hop only"}
UNSURE = "unsure"
_CPU = "CPU µs"
_VARIANTS_MAX = 9
"""With the titles of two groups, this many rows leave room for the advice on one screen."""
_LATENCY_TITLES = {st.P50: "median", st.P90: "p90", st.P99: "p99"}
_METRIC_TITLES = {
    st.P50: "median latency",
    st.P90: "p90 latency",
    st.P99: "p99 latency",
    st.SERVER_CPU: "server CPU",
}

Texts = tuple[Heading, list[str]]
"""A column as it is shown."""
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


def by_variant(sweep: Sweep, closed: Sequence[Scene]) -> Table:
    """Tabulate each variant's throughput in the `closed` loops, latency, CPU time and memory."""
    columns = columns_of(sweep, closed)
    variants = rows_of(sweep, columns)
    texts, all_cells = _texts_by_heading(sweep, columns, variants, always_ready)
    if new := _new_connection_texts(sweep, variants):
        texts.append((Heading.of("with the proxy", f"{_CPU}, new connection"), new))
    if memory := memory_texts(sweep, variants):
        texts.append((Heading.of("MiB", "memory"), memory))
    remark = " ".join(_remarks(sweep, columns, variants))
    return Table(_grid(sweep, variants, texts), remark, all_cells)


def brief(sweep: Sweep, is_ready: IsReady = always_ready, wanted: Sequence[str] = ()) -> Table:
    """Like `by_variant`, for the terminal. The control has a row only if it is unlike plaintext."""
    columns = columns_of(sweep, [sweep.closed] if sweep.closed else [], is_brief=True)
    variants = rows_of(sweep, columns)
    if st.PLAIN in variants and st.CONTROL_1 in variants and not _control_differs(columns):
        variants.remove(st.CONTROL_1)
    variants = most_relevant(sweep, variants, [*wanted, st.CONTROL_1])
    texts, all_cells = _texts_by_heading(sweep, columns, variants, is_ready)
    scene = sweep.stated
    if scene and is_ready(scene) and (new := _new_connection_texts(sweep, variants)):
        # A terminal has no space for the proxies' share as well.
        kept = [cells.text(cells.cell_of(scene, name, st.SERVER_CPU), "") for name in variants]
        texts = [column for column in texts if not column[0].choice.startswith(_CPU)]
        texts.append((Heading.of("kept conn.", f"{_CPU}, with proxy"), kept))
        texts.append((Heading.of("new conn.", f"{_CPU}, with proxy"), new))
    return Table(_grid(sweep, variants, texts), "", all_cells)


def _new_connection_texts(sweep: Sweep, variants: Sequence[str]) -> list[str]:
    """Format the CPU time of a request on a new connection; empty if no variant has one."""
    scene = sweep.stated
    if scene is None:
        return []
    figures = [break_even.new_connection_us(sweep, scene, variant) for variant in variants]
    return [cells.text(Cell(figure), "") for figure in figures] if any(figures) else []


def _control_differs(columns: Sequence[Column]) -> bool:
    """Whether the control's interval excludes plaintext by more than a tie allows."""
    for scene, metric, _ in columns:
        if scene.obstacle(st.CONTROL_1) != scene.obstacle(st.PLAIN):
            return True
        comparison = scene.between(st.CONTROL_1, st.PLAIN, metric)
        if comparison is None or (metric == st.P99 and not scene.has_high_priority):
            continue
        ratio = comparison.ratio
        if ratio.has_verdict and ratio.excludes_one and abs(ratio.median - 1) > TIE_SHARE:
            return True
    return False


def most_relevant(sweep: Sweep, variants: Sequence[str], wanted: Sequence[str]) -> list[str]:
    """Keep as many variants as fit a screen: the `wanted` ones, the main ones, and then others."""
    preferred = dict.fromkeys([sweep.baseline, *wanted, *sweep.shown, *variants])
    kept = [name for name in preferred if name in variants][:_VARIANTS_MAX]
    return [name for name in variants if name in kept]


def _texts_by_heading(
    sweep: Sweep, columns: Sequence[Column], variants: Sequence[str], is_ready: IsReady
) -> tuple[list[Texts], list[Cell]]:
    """Format the columns, and return them with all their cells."""
    texts: list[Texts] = []
    all_cells = []
    for scene, metric, heading in columns:
        column_cells = [_cell(scene, variant, metric, is_ready) for variant in variants]
        all_cells += column_cells
        if metric == st.SERVER_CPU:
            texts += _cpu_texts(sweep, variants, column_cells)
        else:
            unit = cells.unit_of(column_cells, metric)
            texts.append((heading, [cells.text(cell, unit) for cell in column_cells]))
    return texts, all_cells


def _cpu_texts(sweep: Sweep, variants: Sequence[str], column_cells: Sequence[Cell]) -> list[Texts]:
    """Format the servers' CPU time, and in a second column what the proxies add to it."""
    unit = f"a {sweep.singular_noun}"
    sums = [cells.split_text(cell, "").partition(f" {PLUS}") for cell in column_cells]
    servers = [server for server, _, _ in sums]
    if not any(cell.shares for cell in column_cells):
        return [(Heading.of(unit, _CPU), servers)]
    figures = [proxy.removesuffix(f" {cells.MARK}") for _, _, proxy in sums]
    width = max(map(len, figures))
    proxies = []
    for (_, _, proxy), figure in zip(sums, figures, strict=True):
        proxies.append(proxy and f"{PLUS}{' ' * (width - len(figure))}{proxy}")
    group = f"{_CPU} {unit}"
    title = f"{PLUS}proxies" if sweep.mesh in variants else f"{PLUS}proxy"
    return [(Heading.of(server_name(sweep), group), servers), (Heading.of(title, group), proxies)]


def server_name(sweep: Sweep) -> str:
    """Name the processes whose CPU time is not the proxies'."""
    return words.shortened(sweep.program, 16) or ("server" if sweep.has_targets else "Python")


def _grid(sweep: Sweep, variants: Sequence[str], texts: Sequence[Texts]) -> Grid:
    rows = []
    for number, variant in enumerate(variants):
        rows.append([row_name(sweep, variant), *(column[number] for _, column in texts)])
    return grouped(sweep, variants, Grid(["", *(heading for heading, _ in texts)], rows))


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


def _remarks(sweep: Sweep, columns: Sequence[Column], variants: Sequence[str]) -> list[str]:
    remarks = []
    if st.MTLS in _variants_in(columns) and st.MTLS not in variants:
        remarks.append("Mutual TLS is within noise of TLS.")
    if any(map(words.proxy, variants)) and memory_texts(sweep, variants):
        remarks.append("The memory includes the proxies.")
    if sweep.has_targets and sweep.has_cpu_times:
        remarks.append("A target's CPU time includes the work for other clients.")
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


def columns_of(sweep: Sweep, closed: Sequence[Scene], *, is_brief: bool = False) -> list[Column]:
    """List the columns of `by_variant`. One in which no variant has a figure is left out."""
    columns: list[Column] = []
    for scene in closed:
        title = scene_names.concurrency(scene) or "at full load"
        if columns:
            title = title.removesuffix(" in flight")
        columns.append(Column(scene, st.THROUGHPUT, Heading.of(title, f"{sweep.noun} a second")))
    if sweep.stated:
        rate = f"at {sweep.stated.rate or 0:,.0f}/s"
        for metric in latency_metrics(sweep, [sweep.stated], is_brief=is_brief):
            heading = Heading.of(_LATENCY_TITLES[metric], f"latency {rate}")
            columns.append(Column(sweep.stated, metric, heading))
        columns.append(Column(sweep.stated, st.SERVER_CPU, Heading.of(rate, "server CPU")))
    elif sweep.closed:
        heading = Heading.of("at full load", "server CPU")
        columns.append(Column(sweep.closed, st.SERVER_CPU, heading))
    return [column for column in columns if _has_content(column)]


def latency_metrics(sweep: Sweep, scenes: Sequence[Scene], *, is_brief: bool = False) -> list[str]:
    """Choose the median and the tail that compares.

    A p90 hides a pause, so the user's code and a budget also get the p99's interval. Without a
    budget, a brief table leaves that to the sentence on the sustained load, if there was one.
    """
    tail = tail_metric(scenes)
    has_p99 = any(cells.figure_of(costs, st.P99) for scene in scenes for costs in scene.costs)
    is_stated = is_brief and any(costs.sustained for scene in scenes for costs in scene.costs)
    if tail == st.P90 and has_p99 and (sweep.budget_s or (sweep.has_users_code and not is_stated)):
        return [st.P50, st.P90, st.P99]
    return [st.P50, tail]


def _has_content(column: Column) -> bool:
    """Throughput and the median always have a column, so that no variant is without a row."""
    if column.metric in (st.THROUGHPUT, st.P50):
        return True
    return any(cells.figure_of(costs, column.metric) for costs in column.scene.costs)


def rows_of(sweep: Sweep, columns: Sequence[Column]) -> list[str]:
    """List the variants that get a row, grouped by the hops that they encrypt."""
    variants = [variant for variant in _variants_in(columns) if variant != st.CONTROL_2]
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
        return words.way(variant, sweep.tls_owner)
    if variant == st.CONTROL_1:
        return "plaintext again (control)"
    return words.brief_way(variant, sweep.tls_owner)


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
        rows.append([row_title, *(cells.split_text(cell, unit) for cell in row_cells)])
    title = _METRIC_TITLES.get(metric, f"{sweep.noun} a second")
    if any(cell.shares for cell in all_cells):
        title = f"CPU, {server_name(sweep)} {PLUS}proxy"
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
