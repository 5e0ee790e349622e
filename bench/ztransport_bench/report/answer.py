"""The answer of a run on one screen. Terminal, page, notebook and README all show this."""

from __future__ import annotations

import html
import textwrap
from collections.abc import Iterator
from dataclasses import dataclass, replace

from ztransport.cli._terminal import printable
from ztransport_bench.analysis import bootstrap
from ztransport_bench.analysis import statistics as st
from ztransport_bench.analysis.bootstrap import Estimate
from ztransport_bench.analysis.statistics import Comparison, Costs, Scene, Summary
from ztransport_bench.report import conditions, words
from ztransport_bench.report.words import UNKNOWN, WIDTH, Grid

__all__ = ["Answer", "Sweep", "main_sweep", "of", "sentences", "sweep_of"]

MAIN_WORKLOAD = "request-128-x64"
LINES_MAX = 29
"""The command adds one, with the path of the page."""
NOTES_MAX = 4
UNCOMPARED = "This run does not compare encryption with plaintext."
PHRASES = {
    st.THROUGHPUT: ("throughput", "carries {} more messages/s", "carries {} fewer messages/s"),
    st.CPU: ("CPU", "uses {} more CPU", "uses {} less CPU"),
    st.P50: ("p50", "has {} higher p50", "has {} lower p50"),
}


@dataclass(frozen=True, slots=True)
class Sweep:
    """The scenes of one workload: closed loop, open loop by ascending rate, and the stated one."""

    title: str
    closed: Scene | None
    rates: list[Scene]
    stated: Scene | None

    @property
    def variants(self) -> list[str]:
        """All that were measured."""
        scenes = filter(None, (self.closed, *self.rates))
        return list(dict.fromkeys(costs.variant for scene in scenes for costs in scene.costs))

    def throughput(self, variant: str) -> float | None:
        """Messages a second in closed loop."""
        costs = self.closed and self.closed.of(variant)
        return costs.throughput.median if costs and costs.throughput else None

    def best(self, prefix: str) -> str | None:
        """The variant with a prefix that has the most throughput, or else the least CPU.

        The built-in relay is no proxy that one could deploy, so it comes last.
        """

        def merit(variant: str) -> tuple[bool, float, float]:
            costs = self.stated and self.stated.of(variant)
            is_real = not variant.endswith(":relay")
            return is_real, self.throughput(variant) or 0, -(costs.cores or 0) if costs else 0

        return max(
            (one for one in self.variants if one.startswith(prefix)), key=merit, default=None
        )


@dataclass(frozen=True, slots=True)
class Answer:
    """A table of the main workload, the throughput of the others, and what they mean."""

    title: str
    caption: str
    table: Grid
    legend: str
    others: Grid
    sentences: list[str]
    conditions: str
    notes: list[str]

    def table_text(self) -> str:
        """The main table with its title."""
        return "\n".join(self._table(len(self.table.rows), _legend(self.table)))

    def __str__(self) -> str:
        """At most `LINES_MAX` lines of `WIDTH` columns; what does not fit is left to --verbose."""
        notes = self.notes[:NOTES_MAX]
        end = ["", *_wrapped(" ".join(self.sentences)), *_wrapped(self.conditions)]
        end += [line for note in notes for line in _wrapped(note, lines_max=1 + (len(notes) < 3))]
        others = ["", *words.aligned(self.others)] if self.others.rows else []
        left, rows = LINES_MAX - len(end), len(self.table.rows)
        frame = len(self._table(rows, self.legend)) - rows
        if frame + rows + len(others) > left:
            others = others if frame + min(rows, 7) + 1 + len(others) <= left else []
            rows = min(rows, left - frame - len(others) - 1)
            others = [f"({len(self.table.rows) - rows} more variants: see --verbose)", *others]
        return "\n".join([*self._table(rows, self.legend), *others, *end])

    def _table(self, rows: int, legend: str) -> list[str]:
        shown = words.aligned(Grid(self.table.headers, self.table.rows[:rows]))
        return [words.shortened(self.title), self.caption, *shown, *_wrapped(legend)]

    def _repr_html_(self) -> str:
        return f"<pre>{html.escape(str(self))}</pre>"


def of(summary: Summary) -> Answer:
    """The answer of a run, finished or not."""
    sweep, label = main_sweep(summary), summary.manifest.get("label")
    table = Grid(
        ["variant", "messages/s", "vs plaintext", "p50", "p99", "cores", "server"],
        [
            _row(sweep, variant)
            for variant in sorted(sweep.variants, key=lambda one: _rank(sweep, one))
        ],
    )
    others = _others(summary, sweep)
    rate = sweep.stated and f"latency and cores at {sweep.stated.rate:,.0f} messages/s"
    return Answer(
        title=f"{label}: {sweep.title}" if label else sweep.title,
        caption=f"Throughput in closed loop (95 % interval); {rate or 'no offered rate'}.",
        table=table,
        legend=_legend(table, others),
        others=others,
        sentences=sentences(sweep),
        conditions=conditions.line(summary),
        notes=conditions.notes(summary),
    )


def main_sweep(summary: Summary) -> Sweep:
    """The workload that the answer is about: small requests, or else the first."""
    names = [scene.workload for scene in summary.scenes]
    return sweep_of(summary, MAIN_WORKLOAD if MAIN_WORKLOAD in names else next(iter(names), ""))


def sweep_of(summary: Summary, workload: str) -> Sweep:
    """A workload's scenes. The stated rate is the user's, or the highest that saturates nothing."""
    scenes = [scene for scene in summary.scenes if scene.workload == workload]
    rates = [scene for scene in scenes if scene.load == "open"]
    asked = summary.manifest["scenario"].get("rates_asked", ())
    wanted = [scene for scene in rates if scene.rate in asked] or rates
    calm = [scene for scene in wanted if not any(map(words.marks, scene.costs))]
    return Sweep(
        title=scenes[0].title if scenes else "Nothing is measured yet",
        closed=next((scene for scene in scenes if scene.load == "closed"), None),
        rates=rates,
        stated=calm[-1] if calm else next(iter(wanted), None),
    )


def _rank(sweep: Sweep, variant: str) -> bool:
    """Whether a variant goes to the end of the table, which is cut off if it is too long."""
    leading = (st.PLAIN, st.TWIN_1, st.TLS, st.MTLS, *_proxies(sweep))
    return variant not in leading


def _proxies(sweep: Sweep) -> tuple[str | None, str | None]:
    """The best single proxy and the best pair."""
    return sweep.best(st.PROXY_TLS), sweep.best(st.PROXY_MTLS) or sweep.best(st.PROXY_MESH)


def _row(sweep: Sweep, variant: str) -> list[str]:
    change = sweep.closed.between(variant, st.PLAIN, st.THROUGHPUT) if sweep.closed else None
    return [
        words.way(variant),
        _throughput(sweep, variant),
        "" if variant == st.PLAIN else words.change(change),
        *_at_rate(sweep.stated.of(variant) if sweep.stated else None),
    ]


def _throughput(sweep: Sweep, variant: str) -> str:
    costs = sweep.closed.of(variant) if sweep.closed else None
    return words.count(sweep.throughput(variant)) + _bottleneck(costs)


def _bottleneck(costs: Costs | None) -> str:
    return "^" if costs and costs.generator_is_saturated else ""


def _at_rate(costs: Costs | None) -> list[str]:
    if costs is None or costs.cores is None:
        return [UNKNOWN] * 4
    latencies = (words.duration(costs.response_us[share]) for share in (0.5, 0.99))
    return [*latencies, f"{costs.cores:.2f}", f"{costs.server_cores:.2f}{words.marks(costs)}"]


def _legend(*grids: Grid) -> str:
    cells = " ".join(cell for grid in grids for row in grid.rows for cell in row[1:])
    unsure = f"unsure: under {bootstrap.BLOCKS_MIN} blocks, or a noisy control"
    meanings = {**words.MARKS, "?": unsure, "tie": "= within the noise"}
    return "  ".join(f"{mark} {meaning}" for mark, meaning in meanings.items() if mark in cells)


def _others(summary: Summary, main: Sweep) -> Grid:
    """The other workloads: plaintext's throughput, and the change with each way to encrypt."""
    closed = [one for one in summary.scenes if one.load == "closed" and one is not main.closed]
    single, pair = _proxies(main)
    short = {st.TLS: "TLS", st.MTLS: "mutual TLS", single: "proxy", pair: "proxy pair"}
    shown = [variant for variant in short if variant in main.variants and variant]
    rows = []
    for scene in closed:
        changes = (
            words.change(scene.between(one, st.PLAIN, st.THROUGHPUT), with_bounds=False)
            + _bottleneck(scene.of(one))
            for one in shown
        )
        rows.append(
            [scene.title, _throughput(sweep_of(summary, scene.workload), st.PLAIN), *changes]
        )
    return Grid(
        ["messages/s of other workloads", "plaintext", *(short[one] for one in shown)], rows
    )


def sentences(sweep: Sweep) -> list[str]:
    """How TLS in the process compares with plaintext, the best proxy and the best proxy pair."""
    single, pair = _proxies(sweep)
    beside_pair = st.MTLS if pair and pair.startswith(st.PROXY_MTLS) else st.TLS
    first = sweep.best(st.TLS) or sweep.best(st.MTLS) or single or pair or st.TLS
    wanted = [
        ("plaintext", first, st.PLAIN, (st.CPU, st.P50)),
        (f"the best proxy ({words.proxy(single or '')})", st.TLS, single, (st.CPU, st.P50)),
        (f"a proxy pair ({words.proxy(pair or '')})", beside_pair, pair, ()),
    ]
    found = [
        f"Against {name}, {words.way(own)} {said}."
        for name, own, other, metrics in wanted
        if other and (said := "; ".join(_findings(sweep, own, other, metrics)))
    ]
    return found or [UNCOMPARED]


def _findings(sweep: Sweep, own: str, other: str, metrics: tuple[str, ...]) -> Iterator[str]:
    if sweep.closed and (one := _between(sweep.closed, own, other, st.THROUGHPUT)):
        yield _phrase(one)
    if (scene := sweep.stated) is None:
        return
    # A full core costs one core divided by the rate, whatever a message costs.
    is_full = any(costs and costs.server_is_saturated for costs in map(scene.of, (own, other)))
    usable = (metric for metric in metrics if not (is_full and metric == st.CPU))
    phrases = [_phrase(one) for metric in usable if (one := _between(scene, own, other, metric))]
    if is_full and metrics and not phrases:
        phrases = ["cannot be compared in CPU, as the server's core is saturated"]
    if phrases:
        yield f"at {scene.rate:,.0f}/s {'it ' if sweep.closed else ''}{' and '.join(phrases)}"


def _between(scene: Scene, own: str, other: str, metric: str) -> Comparison | None:
    """One variant over another, whichever way round the scene has compared them."""
    if (found := scene.between(other, own, metric)) is None:
        return scene.between(own, other, metric)
    ratio = found.ratio
    inverse = Estimate(1 / ratio.median, 1 / ratio.high, 1 / ratio.low, ratio.blocks)
    return replace(found, over=own, base=other, ratio=inverse)


def _phrase(one: Comparison) -> str:
    name, more, less = PHRASES[one.metric]
    size = words.signed(one.ratio.median)[1:]
    if words.is_tie(one) or size == "0 %":
        return f"ties in {name} {words.bounds(one.ratio)}"
    said = (more if one.ratio.median > 1 else less).format(size)
    return f"{said} {words.bounds(one.ratio) if one.is_resolved else '(unsure)'}"


def _wrapped(text: str, lines_max: int | None = None) -> list[str]:
    """Lines that fit, with each percent sign beside its number."""
    glued = printable(text).replace(" %", "\0%")
    lines = textwrap.wrap(
        glued, WIDTH, max_lines=lines_max, placeholder=" ...", break_on_hyphens=False
    )
    return [line.replace("\0", " ") for line in lines]
