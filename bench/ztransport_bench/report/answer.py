"""A run's one-screen summary, for the terminal, the HTML report, notebooks and the README."""

from __future__ import annotations

import html
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from ztransport_bench.analysis import intervals
from ztransport_bench.analysis import statistics as st
from ztransport_bench.analysis.statistics import Summary
from ztransport_bench.plan.variants import TWINS
from ztransport_bench.report import budget, conditions, grids, words
from ztransport_bench.report.claims import sentences
from ztransport_bench.report.sweep import Sweep, main_sweep, sweep_of
from ztransport_bench.report.words import Grid

__all__ = ["Answer", "Sweep", "main_sweep", "of", "sentences", "sweep_of"]

LINES_MAX = 29
"""The summary's height in lines. The command adds one with the HTML report's path, for 30 in all.
"""
NOTES_MAX, RECOMMENDATION_LINES_MAX, ROWS_MIN = 4, 5, 6
MORE = "More variants or workloads: see --verbose."


@dataclass(frozen=True, slots=True)
class Answer:
    """A run's summary: tables of the main and the other workloads, and a recommendation."""

    title: str
    table: Grid
    at_rate: Grid
    others: Grid
    sentences: list[str]
    brief_sentences: list[str]
    """A shorter form of `sentences` without the open-loop figures, which the table `at_rate`
    already shows.
    """
    caption: str
    """Notes under the tables: the generator's share of the latency, and failed or rejected
    messages.
    """
    conditions: str
    notes: list[str]
    recommendation: str

    @property
    def legend(self) -> str:
        """The legend for the symbols in the tables, such as "!" for overloaded."""
        return _legend(self.table, self.at_rate, self.others)

    def table_text(self) -> str:
        """The tables of the main workload, with its title."""
        return "\n".join(self._tables([self.table, self.at_rate]))

    def __str__(self) -> str:
        """Format within `LINES_MAX` lines of `WIDTH` columns, leaving the rest to --verbose."""
        layouts = list(self._layouts())
        return "\n".join(next((one for one in layouts if len(one) <= LINES_MAX), layouts[-1]))

    def _unabridged(self) -> str:
        """Format the whole summary, for a log that need not fit a screen."""
        return "\n".join(next(self._layouts()))

    def _layouts(self) -> Iterator[list[str]]:
        """Yield candidate layouts as lists of lines, from the most complete to the shortest."""
        main, brief = [self.table, self.at_rate], self.brief_sentences
        short = [Grid(one.headers, one.rows[:ROWS_MIN]) for one in main]
        grpc = Grid(self.others.headers, [one for one in self.others.rows if "gRPC" in one[0]])
        with_others = [[*main, self.others], [*short, self.others], [*short, grpc]]
        for tables in (*(one for one in with_others if one[-1].rows), main, short, short[:1]):
            left_out = sum(len(one.rows) for one in (*main, self.others)) > sum(
                len(one.rows) for one in tables
            )
            shorter = [self.sentences, brief, brief[:2], brief[1:2] or brief]
            # The sentences only repeat the main table, so drop them entirely if that makes room for
            # the table of other workloads.
            for claims in (*shorter, *[[]] * (len(tables) > len(main))):
                lines = [*self._tables(tables), *self._end(claims, [MORE] * left_out)]
                yield lines
                yield [line for line in lines if line]

    def _tables(self, tables: Sequence[Grid]) -> list[str]:
        lines = [words.shortened(self.title)]
        for table in (one for one in tables if one.rows):
            lines += [*words.aligned(words.narrowed(table, grids.OPTIONAL)), ""]
        return [*lines[: max(1, len(lines) - 1)], *words.wrapped(_legend(*tables))]

    def _end(self, claims: Sequence[str], more: Sequence[str]) -> list[str]:
        notes = self.notes[:NOTES_MAX]
        width = words.WIDTH * (1 + (len(notes) < 3))
        remarks = [self.conditions, *more, *(words.shortened(one, width) for one in notes)]
        return [
            *words.wrapped(self.caption),
            "",
            *words.wrapped(" ".join(claims)),
            *words.wrapped(" ".join(remarks)),
            "",
            *words.wrapped(self.recommendation, RECOMMENDATION_LINES_MAX),
        ]

    def _repr_html_(self) -> str:
        return f"<pre>{html.escape(str(self))}</pre>"


def of(summary: Summary) -> Answer:
    """Build the summary of a run, which may be unfinished."""
    sweep, label = main_sweep(summary), summary.manifest.get("label")
    # The most important variants come first, because a long table is truncated.
    variants = list(dict.fromkeys([*sweep.leading, *sweep.variants]))
    title = f"{sweep.title}: capacity" if sweep.is_capacity else sweep.title
    without_controls = [one for one in variants if one not in TWINS or sweep.closed is None]
    return Answer(
        title=f"{label}: {title}" if label else title,
        table=grids.throughput(sweep.closed, variants),
        at_rate=grids.at_rate(sweep.stated, without_controls or variants),
        others=grids.others(summary, sweep),
        sentences=sentences(sweep),
        brief_sentences=sentences(sweep, () if sweep.closed else (st.CPU,)),
        caption=" ".join(_caption(sweep)),
        conditions=conditions.line(summary),
        notes=conditions.notes(summary),
        recommendation=budget.recommendation(summary),
    )


def _caption(sweep: Sweep) -> Iterator[str]:
    first = sweep.stated.costs[0] if sweep.stated else None
    if first and (delay := first.send_delay_us.get(0.5)) and (p50 := first.response_us[0.5]):
        yield f"The load generator's own delay is {words.percent(delay / p50)} of the first p50."
    rows = [one for scene in (sweep.closed, sweep.stated) if scene for one in scene.costs]
    if counts := sum((Counter(one.statuses) for one in rows), Counter[str]()):
        shown = words.statuses(dict(counts.most_common()), sum(one.offered for one in rows))
        yield f"Statuses other than OK: {shown}."
    if rows and not any(one.rejected or one.failed or one.unfinished for one in rows):
        yield "None rejected, failed or unfinished."


def _legend(*tables: Grid) -> str:
    cells = [cell for table in tables for row in table.rows for cell in row[1:]]
    meanings = {
        "tie": f"within ±{100 * intervals.TIE_SHARE:.0f} %",
        "?": intervals.INCONCLUSIVE,
        **words.MARKS,
    }
    parts = [f"{mark} = {text}" for mark, text in meanings.items() if mark in "".join(cells)]
    others = (cell for table in tables[2:] for row in table.rows for cell in row[1:])
    endings = "".join(cell.rpartition(" ")[2] for cell in others)
    if limits := [
        f"{letter} = {name}" for name, letter in words.LIMITS.items() if letter in endings
    ]:
        parts.append(f"limited by {', '.join(limits)}")
    return "; ".join(parts)
