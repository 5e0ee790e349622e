"""A run's one-screen summary, for the terminal, the HTML report, notebooks and the README."""

from __future__ import annotations

import html
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

from ztransport_bench.analysis import statistics as st
from ztransport_bench.analysis.statistics import Scene, Summary
from ztransport_bench.plan.variants import TWINS
from ztransport_bench.report import budget, conditions, grids, overview, words
from ztransport_bench.report.claims import sentences
from ztransport_bench.report.sweep import Sweep, main_sweep, sweep_of
from ztransport_bench.report.words import Grid

__all__ = ["Answer", "Sweep", "main_sweep", "of", "sentences", "sweep_of"]

LINES_MAX = 29
"""The summary's height in lines. The command adds one with the HTML report's path, for 30 in all.
"""
HEAD_LINES_MIN, CAPTION_LINES_MIN, NOTE_LINES_MIN = 8, 5, 2
"""The lines that a paragraph keeps even if the tables must then lose rows."""
REMARK_LINES_MAX = 2
SETTING = (
    "A cluster is 64 clients, a gateway and a broker under Trio, with 128 B requests. Its JSON "
    "handler parses, yields once and writes JSON."
)
TITLE = "What encryption costs on this machine"
MORE = "More variants or workloads: see --verbose."
OUTCOMES = ("failed", "unfinished", "rejected")


class Section(NamedTuple):
    """A table of the summary, and the sentence below it, if any."""

    grid: Grid
    remark: str = ""


@dataclass(frozen=True, slots=True)
class Answer:
    """A run's summary: the recommendation, then the tables that support it."""

    title: str
    recommendation: str
    sections: list[Section]
    """The tables to show: a row for each workload if there are several, else for each variant."""
    table: Grid
    """The main workload's throughput, with a row for each variant."""
    at_rate: Grid
    """The main workload's latency, with a row for each variant."""
    others: Grid
    """The throughput of all workloads; empty if there is only one."""
    sentences: list[str]
    caption: str
    """Notes under the tables: lost messages, and how far the figures can be trusted."""
    conditions: str
    notes: list[str]

    def table_text(self) -> str:
        """The title and the tables."""
        return "\n".join([words.shortened(self.title), *self._tables()]).rstrip()

    def __str__(self) -> str:
        """Format within `LINES_MAX` lines of `WIDTH` columns, leaving the rest to --verbose."""
        tables = list(self._tables())
        head, foot = self._paragraphs(tables)
        lines = [*head, *tables, *foot]
        while len(lines) > LINES_MAX and "" in lines:
            lines.remove("")
        if (excess := len(lines) - LINES_MAX) > 0:
            lines = list(filter(None, [*head, *self._tables(excess + 1), MORE, *foot]))
        return "\n".join(lines)

    def _paragraphs(self, tables: list[str]) -> tuple[list[str], list[str]]:
        """Wrap the text above and below the tables, and truncate it only if the screen is full."""

        def room(*others: str) -> int:
            return LINES_MAX - sum(map(bool, [*tables, *others]))

        notes = (words.shortened(one, 2 * words.WIDTH) for one in self.notes)
        facts = " ".join([self.conditions, *notes])
        head, caption = self._head(HEAD_LINES_MIN), words.wrapped(self.caption, CAPTION_LINES_MIN)
        last = words.wrapped(facts, max(NOTE_LINES_MIN, room(*head, *caption)))
        head = self._head(max(HEAD_LINES_MIN, room(self.title, *caption, *last)))
        caption = words.wrapped(self.caption, max(CAPTION_LINES_MIN, room(*head, *last)))
        return head, [*caption, *last]

    def _unabridged(self) -> str:
        """Format the whole summary, for a log that need not fit a screen."""
        foot = (self.caption, " ".join(self.sentences), " ".join([self.conditions, *self.notes]))
        lines = [line for text in foot for line in words.wrapped(text)]
        return "\n".join([*self._head(), *self._tables(), *lines])

    def _head(self, lines_max: int | None = None) -> list[str]:
        return [words.shortened(self.title), "", *words.wrapped(self.recommendation, lines_max), ""]

    def _tables(self, fewer: int = 0) -> Iterator[str]:
        """Yield the tables' lines, with `fewer` rows taken from the ends of the longest ones."""
        kept = [len(one.grid.rows) for one in self.sections]
        for _ in range(fewer):
            kept[kept.index(max(kept))] -= 1
        for ((headers, rows), remark), count in zip(self.sections, kept, strict=True):
            yield from words.aligned(words.narrowed(Grid(headers, rows[:count]), grids.OPTIONAL))
            yield from words.wrapped(remark, REMARK_LINES_MAX)
            yield ""

    def _repr_html_(self) -> str:
        return f"<pre>{html.escape(str(self))}</pre>"


def of(summary: Summary) -> Answer:
    """Build the summary of a run, which may be unfinished."""
    sweep, label = main_sweep(summary), summary.manifest.get("label")
    # The most important variants come first, because a long table is truncated.
    variants = list(dict.fromkeys([*sweep.leading, *sweep.variants]))
    without_controls = [one for one in variants if one not in TWINS or sweep.closed is None]
    table = grids.throughput(sweep.closed, variants)
    at_rate = grids.at_rate(sweep.stated, without_controls or variants)
    scenes, claims = overview.closed_scenes(summary, sweep), sentences(sweep)
    caption = list(_outcomes(summary, [*scenes, *filter(None, [sweep.stated])]))
    if len(scenes) > 1:
        title, others = TITLE, overview.throughput(scenes, sweep)
        sections = [
            Section(overview.added_cpu([one for one in summary.scenes if not one.rate], sweep)),
            Section(others, overview.generator_limits(scenes, sweep)),
            Section(overview.latency(sweep)),
        ]
        caption += [*_precision(scenes[0]), *[SETTING] * sweep.is_cluster]
    else:
        title, others = sweep.title + ": capacity" * sweep.is_capacity, Grid([], [])
        sections = [
            Section(grids.throughput(sweep.closed, variants, is_brief=True)),
            Section(at_rate),
        ]
        caption += [*_generator_delay(sweep), *(claims if sweep.has_targets else ())]
    if sweep.is_echo and not (sweep.is_cluster and scenes[1:]):
        caption.append("The server only echoes.")
    relevant = _without_unused_rough_results(summary)
    return Answer(
        title=f"{label}: {title}" if label else title,
        recommendation=budget.recommendation(summary),
        sections=[one for one in sections if one.grid.rows],
        table=table,
        at_rate=at_rate,
        others=others,
        sentences=claims,
        caption=" ".join(caption),
        conditions=conditions.line(relevant),
        notes=conditions.notes(relevant),
    )


def _without_unused_rough_results(summary: Summary) -> Summary:
    """Drop the rough latencies of workloads that are only recorded: no figure here uses them.

    They have no block to spare, so one disturbed window would make the whole answer rough.
    """
    if not (shown := summary.manifest["scenario"].get("shown")):
        return summary
    kept = [one for one in summary.scenes if one.workload in shown or not (one.rate and one.rough)]
    return replace(summary, scenes=kept)


def _outcomes(summary: Summary, shown: Sequence[Scene]) -> Iterator[str]:
    """Count the lost and rejected messages of the `shown` results, and the failed ones of all."""
    rows = [one for scene in shown for one in scene.costs]
    if counts := sum((Counter(one.statuses) for one in rows), Counter[str]()):
        named = words.statuses(dict(counts.most_common()), sum(one.offered for one in rows))
        yield f"Statuses other than OK: {named}."
    lost = {name: Counter[str]() for name in OUTCOMES}
    for scene in summary.scenes:
        for name in OUTCOMES if any(scene is one for one in shown) else OUTCOMES[:1]:
            lost[name] += Counter(
                {words.way(one.variant): getattr(one, name) for one in scene.costs}
            )
    for name, own in lost.items():
        if own:
            named = "; ".join(f"{count:,} with {way}" for way, count in own.items())
            yield f"{name.capitalize()}: {named}."
    if rows and not any(lost.values()):
        every = (one for scene in summary.scenes for one in scene.costs)
        has_others = any(one.unfinished or one.rejected for one in every)
        others = ", except at other rates: see --verbose" * has_others
        yield f"None rejected, failed or unfinished{others}."


def _precision(scene: Scene) -> Iterator[str]:
    if any(one.ratio.has_verdict for one in scene.comparisons):
        yield "± is the 95 % interval."
    if control := scene.between(st.TWIN_1, st.PLAIN, st.THROUGHPUT):
        yield f"Two identical servers differed by {words.percent(control.ratio.median - 1)}."


def _generator_delay(sweep: Sweep) -> Iterator[str]:
    first = sweep.stated.costs[0] if sweep.stated else None
    if first and (delay := first.send_delay_us.get(0.5)) and (p50 := first.response_us[0.5]):
        yield f"The load generator's own delay is {words.percent(delay / p50)} of the first p50."
