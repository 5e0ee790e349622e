"""Tables as plain text: what a terminal, a note and a README can all show."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from io import StringIO

from rich import box
from rich.console import Console
from rich.table import Table

from ztransport.cli._terminal import printable
from ztransport_bench.analysis import statistics as st
from ztransport_bench.analysis.bootstrap import Estimate
from ztransport_bench.analysis.statistics import Comparison, Costs, Scene, Summary
from ztransport_bench.report import verdict, words
from ztransport_bench.report.words import Grid

__all__ = [
    "Grid",
    "cost_grid",
    "details",
    "estimate",
    "grid_text",
    "key_grids",
    "part_grid",
    "quantity",
    "ratio",
    "reasons",
    "table",
    "tables",
    "whole",
]

ROLE_TITLES = {
    "generator": "generator",
    "client_proxy": "client proxy",
    "server_proxy": "server proxy",
    "gateway": "gateway",
    "broker": "broker",
}
PERCENTILE_TITLES = {0.5: "p50", 0.99: "p99", 0.999: "p99.9"}
NONE = "–"
WIDTH_MAX = 10_000  # no cell is cut off


def tables(summary: Summary) -> str:
    """The result in words, and then every table."""
    return f"{verdict.sentence(summary)}\n{details(summary)}"


def details(summary: Summary) -> str:
    """What qualifies the result, the key ratios, and two tables for each scene."""
    parts = [verdict.MEASURED_AS, *(f"Note: {line}" for line in verdict.caveats(summary))]
    for grid in key_grids(summary):
        parts += ["", grid_text(grid)]
    for scene in summary.scenes:
        noises = ", ".join(f"{metric} {verdict.noise(scene, metric)}" for metric in scene.floors)
        title = printable(verdict.marked(verdict.title(scene), scene))
        parts += ["", f"{title}  (noise: {noises})", grid_text(cost_grid(scene))]
        parts += [f"invalid, {line}" for line in reasons(scene)]
        if (apart := part_grid(scene)).rows:
            parts += ["", grid_text(apart)]
    return "\n".join(parts)


def key_grids(summary: Summary) -> list[Grid]:
    """What encryption costs in every workload, and every way to encrypt in the main one."""
    return [grid for grid in (_workload_grid(summary), _way_grid(summary)) if grid.rows]


def _workload_grid(summary: Summary) -> Grid:
    """CPU of a few ways to encrypt in each workload and load, with the noise that may hide it."""
    pairs = verdict.pairs(summary)
    rows = []
    for scene in summary.scenes:
        found = [scene.between(over, base, st.CPU) for over, base in pairs]
        if any(found):
            title = verdict.marked(verdict.title(scene), scene)
            rows.append([title, *map(ratio, found), verdict.noise(scene, st.CPU)])
    return Grid(["CPU per message", *(_pair(*pair) for pair in pairs), "noise"], rows)


def _way_grid(summary: Summary) -> Grid:
    """Cost, speed and latency of every way to encrypt, with the noise that may hide them."""
    columns = verdict.columns(summary)
    every = [one for _, scene, _ in columns for one in scene.comparisons]
    ways = dict.fromkeys((o.over, o.base) for o in every if o.kind in (st.CRYPTO, st.HEADLINE))
    if not ways:
        return Grid([], [])
    rows = [
        [_pair(*way), *(ratio(scene.between(*way, metric)) for _, scene, metric in columns)]
        for way in ways
    ]
    rows.append(["noise", *(verdict.noise(scene, metric) for _, scene, metric in columns)])
    title = verdict.marked(columns[0].scene.title, *(scene for _, scene, _ in columns))
    return Grid([title, *(column.title for column in columns)], rows)


def cost_grid(scene: Scene) -> Grid:
    """One row for each variant: CPU in all and by role, ratio to plain, speed, blocks."""
    columns = _columns(scene)
    rows = [[show(costs) for _, show in columns] for costs in scene.costs]
    return Grid([name for name, _ in columns], rows)


def part_grid(scene: Scene) -> Grid:
    """Where the cost comes from: hop, crypto, proxied crypto, and the headline's comparison."""
    kinds = (st.CRYPTO, st.HOP, st.PROXIED, st.HEADLINE)
    metrics = st.METRICS[scene.load]
    rows = []
    for kind in kinds:
        for one in scene.find(kind, st.CPU):
            shown = [ratio(scene.between(one.over, one.base, metric)) for metric in metrics]
            rows.append([f"{kind}: {one.over} / {one.base}", *shown])
    return Grid(["part", *(f"{metric} ratio" for metric in metrics)], rows)


def reasons(scene: Scene) -> list[str]:
    """Which windows were judged invalid and why, one line for each variant that has any."""
    return [
        f"{costs.variant}: " + ", ".join(f"{text} ({n})" for text, n in costs.invalid.items())
        for costs in scene.costs
        if costs.invalid
    ]


def ratio(one: Comparison | None) -> str:
    """A ratio with its interval, and the verdict where it may not be claimed."""
    if one is None:
        return NONE
    shown = f"{one.ratio.median:.2f} [{one.ratio.low:.2f} – {one.ratio.high:.2f}]"
    return shown if one.is_resolved else f"{shown} {one.verdict}"


def estimate(one: Estimate | None, digits: int = 2) -> str:
    """A median with its interval."""
    if one is None:
        return NONE
    return f"{one.median:.{digits}f} [{one.low:.{digits}f} – {one.high:.{digits}f}]"


def grid_text(grid: Grid) -> str:
    """A grid as a Markdown table."""
    return table(grid.headers, grid.rows)


def table(headers: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    """A Markdown table with aligned columns; the first column is left-aligned, the others right."""
    grid = Table(box=box.MARKDOWN)
    for number, header in enumerate(headers):
        grid.add_column(header, justify="right" if number else "left", no_wrap=True)
    for row in rows:
        grid.add_row(*map(printable, row))
    text = StringIO()
    # Where a notebook runs, too, the table is to be returned and not shown.
    paper = Console(
        file=text,
        width=WIDTH_MAX,
        color_system=None,
        force_jupyter=False,
        markup=False,
        emoji=False,
    )
    paper.print(grid)
    first, ruler, *rest = text.getvalue().strip().splitlines()
    # Markdown aligns a column to the right where its rule ends with a colon.
    left, *right = ruler.strip("|").split("|")
    ruler = "|".join(["", left, *(f"{rule[:-1]}:" for rule in right), ""])
    return "\n".join([first, ruler, *rest])


def quantity(value: float | None, unit: str = "") -> str:
    """A figure in three digits with the prefix that fits: 260400 becomes "260 k"."""
    if value is None:
        return NONE
    for size, prefix in ((1e9, " G"), (1e6, " M"), (1e3, " k")):
        if value >= size:
            return f"{_three_digits(value / size)}{prefix}{unit}"
    return f"{_three_digits(value)}{' ' if unit else ''}{unit}"


def whole(value: float | None) -> str:
    """A figure without decimals; a dash where it is unknown."""
    return _figure(value, 0)


Column = tuple[str, Callable[[Costs], str]]


def _columns(scene: Scene) -> list[Column]:
    present = {role for costs in scene.costs for role in costs.role_cpu_us}
    roles = [_role_column(role) for role in st.ROLES if role in present]
    columns: list[Column] = [("variant", lambda costs: costs.variant)]
    if scene.load == "closed":
        columns += [("messages/s", _throughput), _ratio_column(scene, st.THROUGHPUT)]
    columns += [("CPU µs/message", lambda costs: estimate(costs.cpu_us)), *roles]
    columns.append(_ratio_column(scene, st.CPU))
    if scene.load == "open":
        columns += map(_percentile_column, PERCENTILE_TITLES)
    return [*columns, ("cores", _cores), ("blocks", _blocks)]


def _role_column(role: str) -> Column:
    return ROLE_TITLES[role], lambda costs: _figure(costs.role_cpu_us.get(role), 2)


def _ratio_column(scene: Scene, metric: str) -> Column:
    return f"{metric} × plain", lambda costs: ratio(scene.between(costs.variant, st.PLAIN, metric))


def _percentile_column(share: float) -> Column:
    return f"{PERCENTILE_TITLES[share]} µs", lambda costs: whole(costs.response_us[share])


def _throughput(costs: Costs) -> str:
    return quantity(costs.throughput.median if costs.throughput else None)


def _cores(costs: Costs) -> str:
    return ", ".join([_figure(costs.cores, 2), *(words.MARKS[one] for one in words.marks(costs))])


def _blocks(costs: Costs) -> str:
    return f"{costs.blocks_counted}/{costs.blocks}"


def _figure(value: float | None, digits: int) -> str:
    return NONE if value is None else f"{value:.{digits}f}"


def _pair(over: str, base: str) -> str:
    return f"{verdict.way(over)} / {verdict.way(base)}"


def _three_digits(value: float) -> str:
    return f"{value:.0f}" if value >= 100 else f"{value:.1f}" if value >= 10 else f"{value:.2f}"
