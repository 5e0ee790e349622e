"""Lays out the summary's tables for a terminal of 80 columns."""

from __future__ import annotations

from collections.abc import Sequence

from ztransport.cli._terminal import printable
from ztransport_bench.report.format import words
from ztransport_bench.report.format.cells import MARK
from ztransport_bench.report.format.words import Grid


def terminal_lines(grid: Grid) -> list[str]:
    """Format a table. If space is short, its gaps narrow."""
    grid = Grid(grid.headers, _with_marks_apart(grid.rows))
    if grid.headers[0] or not words.spans(
        grid
    ):  # A table with a title has rows of loads, whose names may be long.
        return words.aligned(grid)
    # The first figures' headings may reach over the names, which have none.
    overhang = max(0, len(grid.headers[1]) - _cell_width(grid.rows, 1))
    for gap, margin in (3, overhang), (3, 0), (2, 0), (1, 0):
        lines = _grouped_lines(grid, gap, margin)
        if max(map(len, lines)) <= words.WIDTH:
            return lines
    return words.aligned(grid)


def _with_marks_apart(rows: Sequence[Sequence[str]]) -> list[list[str]]:
    """Pad the unmarked cells of a column with marks, so that all its digits line up."""
    padded = [list(row) for row in rows]
    for place in range(1, max(map(len, rows), default=0)):
        if _has_marks(rows, place):
            for row in padded:
                if not row[place].endswith(f" {MARK}"):
                    row[place] += "  "
    return padded


def _grouped_lines(grid: Grid, gap: int, margin: int) -> list[str]:
    """Format a table with two lines of headings, and `margin` more spaces after its names."""
    rows = [[printable(cell) for cell in row] for row in grid.rows]
    edge = _cell_width(rows, 0) + margin
    edges: list[int] = []
    headings = ""
    groups = ""
    for group, column_count in words.spans(grid)[1:]:
        places = range(len(edges) + 1, len(edges) + 1 + column_count)
        # Columns move right if their group's heading would otherwise not fit.
        needed = sum(gap + _column_width(grid, rows, place) for place in places)
        edge = max(edge, len(groups) + gap + len(group) - needed)
        for place in places:
            edge += gap + _column_width(grid, rows, place)
            edges.append(edge)
            heading_edge = edge - 2 if _has_marks(rows, place) else edge
            headings = _append(headings, grid.headers[place], heading_edge)
        groups = _append(groups, group, max(len(headings), len(groups) + gap + len(group)))
    lines = [groups, headings]
    for line, *cells in rows:
        for cell, cell_edge in zip(cells, edges, strict=True):
            line = _append(line, cell, cell_edge)
        lines.append(line.rstrip())
    return lines


def _has_marks(rows: Sequence[Sequence[str]], place: int) -> bool:
    return any(row[place].endswith(f" {MARK}") for row in rows)


def _cell_width(rows: Sequence[Sequence[str]], place: int) -> int:
    return max(len(row[place]) for row in rows)


def _column_width(grid: Grid, rows: Sequence[Sequence[str]], place: int) -> int:
    width = _cell_width(rows, place)
    if place == 1:
        return width
    heading_width = len(grid.headers[place]) + (2 if _has_marks(rows, place) else 0)
    return max(width, heading_width)


def _append(line: str, text: str, edge: int) -> str:
    """Extend a line with a text that ends at the column `edge`."""
    return line + text.rjust(edge - len(line))
