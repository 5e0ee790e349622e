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
from ztransport_bench.report import (
    _added,
    _cores,
    _ladder,
    _unbroken,
    budget,
    conditions,
    grids,
    overview,
    words,
)
from ztransport_bench.report._choice import EXPOSED
from ztransport_bench.report.claims import sentences
from ztransport_bench.report.sweep import BRIEF, CLUSTER_PUBLISH, Sweep, main_sweep, sweep_of
from ztransport_bench.report.words import Grid

__all__ = ["Answer", "Sweep", "main_sweep", "of", "sentences", "sweep_of"]

LINES_MAX = 29
"""The summary's height in lines. The command adds one with the HTML report's path, for 30 in all.
"""
HEAD_LINES_MIN, CAPTION_LINES_MIN, NOTE_LINES_MIN = 8, 5, 2
"""The lines that a paragraph keeps even if the tables must then lose rows."""
REMARK_LINES_MAX, SHORT_NAME_MAX = 5, 24
SETTING = "A cluster is 64 clients, a gateway and a broker under Trio, with 128 B requests."
MESH = "A mesh has three proxies."
GRPC = "For gRPC, run: ztransport bench run --pattern grpc"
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
    _fits_screen: bool = True
    """False for several rates, whose rows must all be shown."""

    def table_text(self) -> str:
        """The title and the tables."""
        return "\n".join([words.shortened(self.title), *self._tables()]).rstrip()

    def __str__(self) -> str:
        """Format within `LINES_MAX` lines of `WIDTH` columns, leaving the rest to --verbose."""
        if not self._fits_screen:
            return self._unabridged()
        tables = list(self._tables())
        head, foot = self._paragraphs(tables)
        lines = [*head, *tables, *foot]
        # The blank lines below the title and above the caption separate no tables, and go first.
        blanks = [number for number, line in enumerate(lines) if not line]
        blanks.sort(key=lambda number: number not in (1, len(head) + len(tables) - 1))
        dropped = blanks[: max(0, len(lines) - LINES_MAX)]
        lines = [line for number, line in enumerate(lines) if number not in dropped]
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
        head = self._head(max(HEAD_LINES_MIN, room(*self._title(), *caption, *last)))
        caption = words.wrapped(self.caption, max(CAPTION_LINES_MIN, room(*head, *last)))
        return head, [*caption, *last]

    def _unabridged(self) -> str:
        """Format the whole summary, for a log that need not fit a screen."""
        foot = (self.caption, " ".join([self.conditions, *self.notes]))
        lines = [line for text in foot for line in words.wrapped(text)]
        return "\n".join([*self._head(), *self._tables(), *lines])

    def _head(self, lines_max: int | None = None) -> list[str]:
        return [*self._title(), *words.wrapped(self.recommendation, lines_max), ""]

    def _title(self) -> list[str]:
        """Return two lines: a long title takes the blank one, so that it keeps its handler."""
        return [*words.wrapped(self.title, 2), ""][:2]

    def _tables(self, fewer: int = 0) -> Iterator[str]:
        """Yield the tables' lines, with `fewer` rows taken from the ends of the longest ones."""
        kept = [len(one.grid.rows) for one in self.sections]
        for _ in range(fewer):
            kept[kept.index(max(kept))] -= 1
        for ((headers, rows), remark), count in zip(self.sections, kept, strict=True):
            yield from _fitted(Grid(headers, rows[:count]))
            yield from words.wrapped(remark, REMARK_LINES_MAX)
            yield ""

    def _repr_html_(self) -> str:
        return f"<pre>{html.escape(str(self))}</pre>"


def _fitted(grid: Grid) -> list[str]:
    """Format a table. If wide intervals would cut its short row names, drop mutual TLS's column."""
    grid = words.narrowed(grid, grids.OPTIONAL)
    lines = words.aligned(grid)
    names = zip((row[0] for row in (grid.headers, *grid.rows)), lines, strict=True)
    if any(len(name) <= SHORT_NAME_MAX and not line.startswith(name) for name, line in names):
        return words.aligned(words.narrowed(grid, [words.heading(st.MTLS)]))
    return lines


def of(summary: Summary) -> Answer:
    """Build the summary of a run, which may be unfinished."""
    sweep, label = main_sweep(summary), summary.manifest.get("label")
    # The most important variants come first, because a long table is truncated.
    variants = list(dict.fromkeys([*sweep.leading, *sweep.variants]))
    without_controls = [name for name in variants if name not in TWINS or sweep.closed is None]
    rated = without_controls or variants
    scenes, claims = overview.closed_scenes(summary, sweep), sentences(sweep)
    shown = [*scenes, *filter(None, [sweep.stated])]
    advice, others, remark = budget.recommendation(summary), Grid([], []), ""
    if len(scenes) > 1:
        shown += [scene for scene in summary.scenes if overview.cpu_title(scene, sweep)]
        if delivery := _delivery(summary, sweep):
            shown, remark = [*shown, delivery], "Delivery is a median."
        title, sections = TITLE, _of_workloads(summary, sweep, advice)
        others = sections[-1].grid
    else:
        title, sections = _title(sweep), _of_variants(summary, sweep, rated, variants)
    if is_ladder := _ladder.is_asked(summary, sweep, sweep.budget_s):
        # The rates replace the stated one's table, and that of full load if they reach saturation.
        is_whole = summary.manifest["scenario"].get("ladder") and not others.rows
        sections = [*_of_rates(summary, sweep), *([] if is_whole else sections[1:])]
        remark = _cores.with_latency(summary.manifest, sweep.rates) if is_whole else ""
    shown = [scene for scene in summary.scenes if any(scene is own for own in shown)]
    # A rough result that the summary does not show must not cast doubt on the others.
    relevant = replace(
        summary, scenes=[scene for scene in summary.scenes if not scene.rough or scene in shown]
    )
    return Answer(
        title=f"{label}: {title}" if label else title,
        recommendation=advice,
        sections=[section for section in sections if section.grid.rows],
        table=grids.throughput(sweep.closed, variants),
        at_rate=grids.at_rate(sweep.stated, rated),
        others=others,
        sentences=claims,
        caption=_joined(*_outcomes(summary, shown), *_legend(sweep, scenes), remark),
        conditions=conditions.line(relevant),
        notes=conditions.notes(relevant),
        _fits_screen=not is_ladder,
    )


def _title(sweep: Sweep) -> str:
    if sweep.stated:
        return words.workload(sweep.stated)
    return f"{sweep.title}: capacity" if sweep.is_capacity else sweep.title


def _delivery(summary: Summary, main: Sweep) -> Scene | None:
    """Return the results for the row that a run of several workloads has for publishing."""
    return None if main.workload == CLUSTER_PUBLISH else sweep_of(summary, CLUSTER_PUBLISH).stated


def _of_workloads(summary: Summary, sweep: Sweep, advice: str) -> list[Section]:
    """Build the tables for several workloads, with a column for each main variant."""
    scenes = overview.closed_scenes(summary, sweep)
    unnamed = [name for name in sweep.columns if f"{words.way(name)} {EXPOSED}" not in advice]
    cores = _cores.with_latency(summary.manifest, [*scenes, *sweep.rates])
    remarks = [cores, overview.generator_limits(scenes, sweep)]
    if summary.manifest["profile"] == BRIEF and not summary.manifest["scenario"].get("grpc"):
        remarks.append(GRPC)
    return [
        Section(overview.latency(sweep, _delivery(summary, sweep)), _inner_hops(sweep, unnamed)),
        Section(overview.added_cpu(summary.scenes, sweep)),
        Section(overview.throughput(scenes, sweep), _joined(*remarks)),
    ]


def _of_variants(
    summary: Summary, sweep: Sweep, rated: Sequence[str], variants: Sequence[str]
) -> list[Section]:
    """Build the tables for one workload, with a row for each variant."""
    mark = _unbroken.legend([sweep.stated] if sweep.stated else [])
    full = grids.throughput(sweep.closed, variants, is_brief=True)
    cores = _cores.with_latency(summary.manifest, [*filter(None, [sweep.closed]), *sweep.rates])
    held = words.IN_FLIGHT.search(sweep.title)
    if held and held[0] not in _title(sweep):
        full = Grid([f"full load, {held[1]}", *full.headers[1:]], full.rows)
    hops = _inner_hops(sweep, variants)
    return [
        Section(grids.added_at_rate(sweep.judged, rated), _joined(mark, hops)),
        Section(full, cores),
    ]


def _of_rates(summary: Summary, sweep: Sweep) -> list[Section]:
    """Build the tables for several rates: each variant's limit, and the p99 at each rate."""
    limits = _ladder.limit_grid(summary, sweep, sweep.budget_s)
    return [
        Section(limits, _inner_hops(sweep, sweep.variants)),
        Section(_ladder.rate_grid(sweep, sweep.columns), _unbroken.legend(sweep.rates)),
    ]


def _joined(*sentences: str) -> str:
    return " ".join(filter(None, sentences))


def _inner_hops(sweep: Sweep, variants: Sequence[str]) -> str:
    """Name the variants that encrypt only the client's hop; empty if there are none."""
    if not (names := [words.way(name) for name in variants if sweep.has_plaintext_inside(name)]):
        return ""
    if not sweep.is_cluster:
        return "Every variant has plaintext from gateway to broker: see --pattern cluster."
    return f"Plaintext from gateway to broker: {'; '.join(names)}."


def _legend(sweep: Sweep, closed: Sequence[Scene]) -> Iterator[str]:
    """Explain the tables, which show the main workload and the `closed` results."""
    if sweep.has_targets:
        yield from sentences(sweep)
        return
    scenes = list(filter(None, (sweep.stated, sweep.closed)))
    if any(found.ratio.generations > 1 for scene in scenes for found in scene.comparisons):
        yield "± is the 95 % interval."
    if closed[1:] and (control := _added.of(scenes[0], st.TWIN_1, st.SERVER_CPU)):
        yield f"Two identical servers differed by {_added.text(control, '')} µs."
    if closed[1:] and sweep.is_cluster:
        yield SETTING
    elif sweep.is_publishing:
        yield "Latency is the time from publishing to delivery."
    elif sweep.is_echo:
        yield "The server only echoes."
    if sweep.mesh:
        yield MESH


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
        if any(costs.unfinished or costs.rejected for costs in every):
            yield "None rejected, failed or unfinished, except at other rates: see --verbose."
        else:
            yield "None rejected, failed or unfinished."
