"""Formats Markdown tables, and the numbers in the comparisons' tables."""

from __future__ import annotations

from collections.abc import Container, Sequence
from io import StringIO

from rich import box
from rich.console import Console
from rich.table import Table

from ztransport.cli._terminal import printable
from ztransport_bench.report.format.words import Grid, supported_interval
from ztransport_bench.stats.intervals import Estimate

__all__ = ["grid_text", "table"]

WIDTH_MAX = 10_000  # wide enough that no cell is truncated


def grid_text(grid: Grid) -> str:
    """A grid as a Markdown table."""
    return table(grid.headers, grid.rows)


def table(headers: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    """A Markdown table with aligned columns; the first column is left-aligned, the others right."""
    return table_with_text_columns(headers, rows, text_columns=[0])


def table_with_text_columns(
    headers: Sequence[str], rows: Sequence[Sequence[str]], text_columns: Container[int]
) -> str:
    """Like `table`, but the columns with the numbers in `text_columns` are left-aligned."""
    grid = Table(box=box.MARKDOWN)
    for number, header in enumerate(headers):
        grid.add_column(header, justify="left" if number in text_columns else "right", no_wrap=True)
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
    header_line, ruler, *row_lines = text.getvalue().strip().splitlines()
    rules = []
    for number, rule in enumerate(ruler.strip("|").split("|")):
        # Markdown aligns a column to the right where its rule ends with a colon.
        rules.append(rule if number in text_columns else f"{rule[:-1]}:")
    return "\n".join([header_line, f"|{'|'.join(rules)}|", *row_lines])


def quantities(estimate: Estimate) -> list[str]:
    """Format an estimate and its bounds with an SI prefix, and the digits that they support."""
    size, prefix = _prefix(estimate.median)
    return [f"{text} {prefix}".rstrip() for text in supported_interval(estimate.scaled(1 / size))]


def _prefix(value: float) -> tuple[float, str]:
    """Return the SI prefix that suits a value: its size, and its symbol."""
    for size, prefix in ((1e9, "G"), (1e6, "M"), (1e3, "k")):
        if value >= size:
            return size, prefix
    return 1, ""
