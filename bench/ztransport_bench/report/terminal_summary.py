"""A run's summary as the terminal shows it: a title, a table, the advice and the warnings.

The warnings come last, and thus stay on the screen. What few readers need is only on the page.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from ztransport_bench.changes.pairs import Pair
from ztransport_bench.report import before_after, selection
from ztransport_bench.report.format import cells, screen
from ztransport_bench.report.format.screen import Block, Part, Rank, continued, paragraph
from ztransport_bench.report.format.words import Grid
from ztransport_bench.report.tables import summary_tables
from ztransport_bench.report.tables.summary_tables import IsReady, Table, always_ready
from ztransport_bench.report.text import (
    capacity_text,
    comparison_sentences,
    conditions,
    handshake_notes,
    offloading,
    other_workloads,
    recommendation_text,
    size_tables,
    summary_warnings,
    tail_text,
    titles,
)
from ztransport_bench.result import Result
from ztransport_bench.stats import size_groups
from ztransport_bench.stats import statistics as st
from ztransport_bench.stats.statistics import Summary
from ztransport_bench.stats.sweep import Sweep

OTHER_SERVERS = "Other servers' TLS costs more or less: measure yours with --command."
_INDENT = "  "
RankedTable = tuple[Table, Rank]


def of_variants(result: Result, notes: Sequence[str]) -> str:
    """Format the summary of a run that compares variants or targets."""
    tables = _tables(result)
    blocks = [
        _heading(result),
        *table_blocks(tables),
        _advice_on_sizes(result) if result.sizes else _advice(result),
        _footer(result, tables, notes),
    ]
    return screen.fitted(blocks)


def of_change(result: Result, pair: Pair, on_budget: Sequence[str], notes: Sequence[str]) -> str:
    """Format the summary of a run with `--before`, in which the verdict leads."""
    rejections = recommendation_text.mostly_rejected_note(result.main)
    verdict = paragraph([rejections, before_after.sentence(pair)], Rank.ESSENTIAL)
    footer = [
        Part(before_after.caption(pair, result.summary), Rank.WARNING),
        Part(conditions.line(result.summary), Rank.REMARK),
        *(Part(note, Rank.WARNING) for note in notes),
    ]
    blocks = [
        _heading(result),
        [*verdict, *continued(before_after.remarks(pair), Rank.WARNING)],
        [Part(_changes(pair)), *paragraph(on_budget, Rank.REASON)],
        footer,
    ]
    return screen.fitted(blocks)


def _changes(pair: Pair) -> Grid:
    """Tabulate the changes. If they are many, keep the variant that decides the verdict."""
    grid = before_after.table(pair)
    deciding = pair.conclusion.change
    if deciding and len(grid.rows) > screen.ROWS_MAX:
        both = zip(grid.rows, pair.changes, strict=True)
        grid = Grid(grid.headers, [row for row, one in both if one.variant == deciding.variant])
    return screen.thinned(grid)


def _heading(result: Result) -> Block:
    return [Part(titles.title(result)), Part(titles.subtitle(result))]


def figure_tables(
    summary: Summary, sweep: Sweep, is_ready: IsReady = always_ready, wanted: Sequence[str] = ()
) -> list[RankedTable]:
    """Build the tables of absolute figures. The `wanted` variants keep their rows among many."""
    if sizes := size_groups.sweeps_by_size(summary):
        ranks = {st.THROUGHPUT: Rank.REMARK, st.P50: Rank.EXTRA, st.SERVER_CPU: Rank.ESSENTIAL}
        if sweep.budget_s:
            ranks[st.P99] = Rank.EXTRA
        by_metric = size_tables.tables(sizes, is_ready)
        tables = [(table, ranks[metric]) for metric, table in by_metric.items() if metric in ranks]
        if st.SERVER_CPU not in by_metric:
            tables = [(table, Rank.ESSENTIAL) for table, _ in tables[:1]]
    else:
        tables = [(summary_tables.brief(sweep, is_ready, wanted), Rank.ESSENTIAL)]
        others = selection.other_workload_tables(summary, sweep, is_ready)
        tables += [(table, Rank.REMARK) for table in others]
    return [(table, rank) for table, rank in tables if table.grid.rows]


def _tables(result: Result) -> list[RankedTable]:
    judged = result.main
    wanted = [*judged.recommended, *judged.first_hop]
    tables = figure_tables(result.summary, result.sweep, wanted=wanted)
    if result.sizes or not judged.capacity:
        return tables
    sweep = result.sweep
    variants = sweep.by_choice(judged.capacity)
    kept = summary_tables.most_relevant(sweep, variants, wanted)
    headers, rows = capacity_text.table(judged)
    rows = [row for variant, row in zip(variants, rows, strict=True) if variant in kept]
    grid = summary_tables.grouped(sweep, kept, Grid(headers, rows))
    capacities = Table(grid, capacity_text.brief_remark(judged.evidence.sweep), [])
    # Next to a capacity, the throughput at one concurrency would only be a second answer.
    others = tables[1:] if result.summary.scenario.is_rate_sweep else tables
    return [(capacities, Rank.ESSENTIAL), *((table, Rank.EXTRA) for table, _ in others)]


def table_blocks(tables: Sequence[RankedTable]) -> Iterator[Block]:
    """Make a block of each table and its remark."""
    for table, rank in tables:
        # A table with a title has a row for each load, of which there may be many.
        grid = screen.thinned(table.grid) if table.cells and table.grid.headers[0] else table.grid
        yield [Part(grid, rank), *continued([table.remark], max(rank, Rank.REMARK))]


def legend(tables: Sequence[RankedTable], sweep: Sweep) -> list[Part]:
    """Explain the mark and the intervals. The bounds on the tail are left to the page."""
    shown = [cell for table, _ in tables for cell in table.cells]
    mark = cells.describe_mark(
        shown, sweep.baseline, bounded=(st.THROUGHPUT, st.P50, st.SERVER_CPU)
    )
    certain = [cell for table, rank in tables if rank == Rank.ESSENTIAL for cell in table.cells]
    return paragraph([mark, cells.describe_intervals(certain)], Rank.ESSENTIAL)


def _advice(result: Result) -> Block:
    summary = result.summary
    main, first_hop, remarks = recommendation_text.advice_of(summary, result.main)
    parts = []
    if first_hop:
        # Each of two verdicts has a line of its own, with its evidence indented below it.
        for verdict, *evidence in (main, first_hop):
            parts.append(Part(verdict, indent=_INDENT))
            indented = [_INDENT + text for text in evidence[:1]]
            parts += [
                *paragraph(indented, Rank.WARNING, _INDENT),
                *continued(evidence[1:], Rank.REMARK),
            ]
    else:
        parts += [Part(main[0]), *continued(main[1:], Rank.REASON)]
    if selection.is_default_run(summary, result.sweep):
        parts += paragraph(other_workloads.sentences(summary, result.main), Rank.WARNING)
    parts += paragraph([offloading.sentence(result)], Rank.REASON)
    return [*parts, *paragraph(remarks, Rank.REASON)]


def _advice_on_sizes(result: Result) -> Block:
    first, *others = size_tables.lines(result)
    parts = [Part(first, indent=_INDENT)]
    parts += [Part(text, Rank.WARNING, indent=_INDENT) for text in others]
    return [*parts, *paragraph([offloading.sentence(result)], Rank.REASON)]


def _footer(result: Result, tables: Sequence[RankedTable], notes: Sequence[str]) -> Block:
    summary = result.summary
    sweep = result.sweep
    watched = selection.watched_scenes(summary, sweep)
    tabulated = selection.tabulated_scenes(summary, sweep)
    relevant = selection.without_hidden_rough_scenes(summary, sweep)
    has_latency = not (result.sizes or summary.scenario.is_rate_sweep)
    setting = [
        summary_warnings.no_loss(summary, watched),
        *handshake_notes.ended_connections(result),
        *conditions.brief_setting(relevant, sweep, tabulated),
    ]
    remarks = list(handshake_notes.key_exchange(summary.manifest, tabulated))
    if sweep.is_publishing:
        remarks.append(conditions.PUBLISHING)
    if sweep.has_targets:
        remarks += comparison_sentences.sentences(sweep)
    if conditions.is_guided(summary):
        remarks.append("The build is profile-guided.")
    warnings = [
        *summary_warnings.troubles(summary, watched),
        *(tail_text.hidden_p99_note(sweep, is_brief=True) if has_latency else ()),
        *conditions.exposure(summary, sweep),
        *notes,
    ]
    parts = [
        *legend(tables, sweep),
        *continued(setting, Rank.WARNING),
        *continued(remarks, Rank.REMARK),
    ]
    if selection.is_default_run(summary, sweep):
        parts.append(Part(OTHER_SERVERS, Rank.REMARK))
    return [*parts, *(Part(warning, Rank.WARNING) for warning in warnings)]
