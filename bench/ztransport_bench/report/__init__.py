"""Tables as plain text: what a terminal, a note and a README can all show."""

from __future__ import annotations

from collections.abc import Sequence
from io import StringIO

from rich import box
from rich.console import Console
from rich.table import Table

from ztransport.cli._terminal import printable
from ztransport_bench.analysis.statistics import Comparison, Scene, Summary
from ztransport_bench.report import answer, claims, grids, verdict, words
from ztransport_bench.report.sweep import grpc_scene
from ztransport_bench.report.words import Grid, estimate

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

NONE = "–"
WIDTH_MAX = 10_000  # wide enough that no cell is truncated


def tables(summary: Summary) -> str:
    """Format the summary sentences followed by every table."""
    return f"{verdict.sentence(summary)}\n{details(summary)}"


def details(summary: Summary) -> str:
    """Format the `--verbose` report: the caveats, and two tables for each workload and load."""
    parts = [verdict.MEASURED_AS, *(f"Note: {line}" for line in verdict.caveats(summary))]
    if grpc := grpc_scene(summary):
        parts += ["", printable(words.marked(grpc.title, grpc)), grid_text(grids.grpc(grpc))]
        parts += filter(None, [claims.of_grpc(grpc)])
    for scene in summary.scenes:
        title = printable(words.marked(words.title(scene), scene))
        parts += ["", title, grid_text(cost_grid(scene))]
        parts += [f"invalid, {printable(line)}" for line in reasons(scene)]
        if (apart := part_grid(scene)).rows:
            parts += ["", grid_text(apart)]
    return "\n".join(parts)


def key_grids(summary: Summary) -> list[Grid]:
    """Return the summary's tables: the main workload in closed and open loop, and the others."""
    found = answer.of(summary)
    return [grid for grid in (found.table, found.at_rate, found.others) if grid.rows]


def cost_grid(scene: Scene) -> Grid:
    """One row for each variant: speed, CPU in all and by role, outcomes, blocks."""
    return grids.costs(scene)


def part_grid(scene: Scene) -> Grid:
    """Tabulate the cost's components: the encryption, the proxy's hop, and both together."""
    return grids.parts(scene)


def reasons(scene: Scene) -> list[str]:
    """Count invalid windows by reason, in one line for each variant that has any."""
    return [
        f"{words.way(one.variant)}: "
        + ", ".join(f"{text} ({n})" for text, n in one.invalid.items())
        for one in scene.costs
        if one.invalid
    ]


def ratio(one: Comparison | None) -> str:
    """A comparison as a change with its interval, or as a tie or inconclusive."""
    return words.change(one)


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
    # Without force_jupyter=False, Rich would display the table in a notebook instead of writing it.
    console = Console(
        file=text,
        width=WIDTH_MAX,
        color_system=None,
        force_jupyter=False,
        markup=False,
        emoji=False,
    )
    console.print(grid)
    first, ruler, *rest = text.getvalue().strip().splitlines()
    # Markdown aligns a column to the right where its rule ends with a colon.
    left, *right = ruler.strip("|").split("|")
    ruler = "|".join(["", left, *(f"{rule[:-1]}:" for rule in right), ""])
    return "\n".join([first, ruler, *rest])


def quantity(value: float | None, unit: str = "") -> str:
    """Format a number with three digits and an SI prefix: 260400 becomes "260 k"."""
    if value is None:
        return NONE
    for size, prefix in ((1e9, " G"), (1e6, " M"), (1e3, " k")):
        if value >= size:
            return f"{_three_digits(value / size)}{prefix}{unit}"
    return f"{_three_digits(value)}{' ' if unit else ''}{unit}"


def whole(value: float | None) -> str:
    """A figure without decimals; a dash where it is unknown."""
    return NONE if value is None else f"{value:.0f}"


def _three_digits(value: float) -> str:
    return f"{value:.0f}" if value >= 100 else f"{value:.1f}" if value >= 10 else f"{value:.2f}"
