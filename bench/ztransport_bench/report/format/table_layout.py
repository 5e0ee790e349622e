"""Lays out every table for a terminal of 80 columns."""

from __future__ import annotations

import textwrap
from collections.abc import Iterator, Sequence
from itertools import islice, zip_longest

from ztransport.cli._terminal import printable
from ztransport_bench.report.format import words
from ztransport_bench.report.format.cells import MARK
from ztransport_bench.report.format.words import PLUS, WIDTH, Grid

NAME_WIDTH_MIN = 16
_FIRST_WIDTH_MIN = 8
_CELL_WIDTHS = {"p50": 6, "p90": 6, "p99": 9}
"""The usual width of the cells that are wider than their heading."""
_NOTICES = ("state", "budget", "rejected", "failed", "unfinished")
"""The columns that have no usual width, and count with that of their widest cell."""


def terminal_lines(grid: Grid) -> list[str]:
    """Format a table. If space is short, its gaps narrow."""
    grid = Grid(grid.headers, _with_marks_apart(grid.rows))
    # A table with a title has rows of loads, whose names may be long.
    if grid.headers[0] or not words.spans(grid):
        return _plain_lines(grid)
    # The first figures' headings may reach over the names, which have none.
    overhang = max(0, len(grid.headers[1]) - _cell_width(grid.rows, 1))
    for gap, margin in (3, overhang), (3, 0), (2, 0), (1, 0):
        lines = _grouped_lines(grid, gap, margin)
        if max(map(len, lines)) <= WIDTH:
            return lines
    return _plain_lines(grid)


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
        widths = [
            _gap_before(grid, place, gap) + _column_width(grid, rows, place) for place in places
        ]
        edge = max(edge, len(groups) + gap + len(group) - sum(widths))
        for place, width in zip(places, widths, strict=True):
            start = edge
            edge += width
            edges.append(edge)
            heading_edge = edge - 2 if _has_marks(rows, place) else edge
            if grid.headers[place].startswith(PLUS):  # The signs of a sum line up.
                heading_edge = start + 1 + len(grid.headers[place])
                edges[-1] = start + 1 + _cell_width(rows, place)
            headings = _append(headings, grid.headers[place], heading_edge)
        groups = _append(groups, group, max(len(headings), len(groups) + gap + len(group)))
    lines = [groups, headings]
    for line, *cells in rows:
        for cell, cell_edge in zip(cells, edges, strict=True):
            line = _append(line, cell, cell_edge)
        lines.append(line.rstrip())
    return lines


def _gap_before(grid: Grid, place: int, gap: int) -> int:
    return 1 if grid.headers[place].startswith(PLUS) else gap


def _has_marks(rows: Sequence[Sequence[str]], place: int) -> bool:
    return any(row[place].endswith(f" {MARK}") for row in rows)


def _cell_width(rows: Sequence[Sequence[str]], place: int) -> int:
    return max(len(row[place]) for row in rows)


def _column_width(grid: Grid, rows: Sequence[Sequence[str]], place: int) -> int:
    width = _cell_width(rows, place)
    if place == 1:
        return width
    is_shifted = _has_marks(rows, place) and not grid.headers[place].startswith(PLUS)
    heading_width = len(grid.headers[place]) + (2 if is_shifted else 0)
    return max(width, heading_width)


def _append(line: str, text: str, edge: int) -> str:
    """Extend a line with a text that ends at the column `edge`."""
    return line + text.rjust(edge - len(line))


def _plain_lines(grid: Grid) -> list[str]:
    """Format a table without borders: the first column left-aligned, the others right-aligned.

    A table wider than `WIDTH` loses the spaces before its percent signs, and then one space between
    columns. If even that is not enough, a long name goes above its figures, and the table keeps all
    spaces if they leave the first column `NAME_WIDTH_MIN`. As a last resort, wide cells wrap.
    """
    rows = [list(map(printable, row)) for row in (_padded_headers(grid), *grid.rows)]
    rows, gap = _choose_spacing(rows)
    if _figures_width(rows, gap) + gap + _FIRST_WIDTH_MIN > WIDTH:
        rows = [part for row in rows for part in _wrap_cells(row)]

    name_width, *figure_widths = _column_widths(rows)
    room_for_names = WIDTH - sum(width + gap for width in figure_widths)
    name_width = max(_FIRST_WIDTH_MIN, min(name_width, room_for_names))

    lines = []
    if choices := words.spans(grid):
        lines.append(_choices_line(choices, [name_width, *figure_widths], gap))
    for name, *cells in rows:
        if len(name) <= name_width:
            first_cell = name
        else:
            lines += words.wrapped(name)
            first_cell = ""
        padded = [first_cell.ljust(name_width), *map(str.rjust, cells, figure_widths)]
        lines.append((" " * gap).join(padded).rstrip())
    return lines


def _choose_spacing(rows: list[list[str]]) -> tuple[list[list[str]], int]:
    """Return the rows with as many spaces as fit, and the gap between their columns."""
    tight_rows = []
    for name, *cells in rows:
        tight_rows.append([name, *(cell.replace(" %", "%") for cell in cells)])
    for layout, gap in ((rows, 2), (tight_rows, 2), (tight_rows, 1)):
        if _width(layout, gap) <= WIDTH:
            return layout, gap
    # Nothing fits, so long names will get lines of their own.
    if _figures_width(rows, 2) + 2 + NAME_WIDTH_MIN <= WIDTH:
        return rows, 2
    return tight_rows, 1


def _choices_line(choices: Sequence[tuple[str, int]], widths: Sequence[int], gap: int) -> str:
    """Format the line that names the choice above each group of columns."""
    remaining_widths = iter(widths)
    cells = []
    for choice, column_count in choices:
        width = sum(islice(remaining_widths, column_count)) + gap * (column_count - 1)
        has_room_for_dashes = len(choice) <= width - 4
        if choice and has_room_for_dashes:
            cells.append(f" {choice} ".center(width, "-"))
        else:
            cells.append(choice[:width].rjust(width))
    return (" " * gap).join(cells).rstrip()


def _wrap_cells(row: Sequence[str]) -> Iterator[list[str]]:
    """Spread a row over several lines, with an equal width for each of its figures."""
    name, *cells = row
    width = (WIDTH - _FIRST_WIDTH_MIN) // len(cells) - 1
    wrapped_cells = (textwrap.wrap(cell, width, break_long_words=False) for cell in cells)
    return map(list, zip_longest([name], *wrapped_cells, fillvalue=""))


def _column_widths(rows: Sequence[Sequence[str]]) -> list[int]:
    return [max(map(len, column)) for column in zip(*rows, strict=True)]


def _width(rows: Sequence[Sequence[str]], gap: int) -> int:
    return sum(width + gap for width in _column_widths(rows)) - gap


def _figures_width(rows: Sequence[Sequence[str]], gap: int) -> int:
    """Return the width of a table without its first column."""
    return _width([row[1:] for row in rows], gap)


def _padded_headers(grid: Grid) -> list[str]:
    """Return the headers. A choice's only column is widened, so that the choice fits above it."""
    headers = list(grid.headers)
    column = 0
    for choice, column_count in words.spans(grid):
        if column_count == 1:
            headers[column] = headers[column].rjust(len(choice))
        column += column_count
    return headers


def narrowed(grid: Grid, optional: Sequence[str]) -> Grid:
    """Drop the `optional` columns, in order, until the table fits `WIDTH`.

    Figures count with their usual width, so that noise never decides which columns appear.
    """
    columns = list(zip(grid.headers, *grid.rows, strict=True))
    for header in optional:
        names, *figure_columns = columns
        width = max(map(len, names)) + sum(2 + _usual_width(column) for column in figure_columns)
        if width > WIDTH:
            columns = [column for column in columns if column[0] != header]
    headers, *rows = map(list, zip(*columns, strict=True))
    return Grid(headers, rows)


def _usual_width(column: Sequence[str]) -> int:
    header = column[0]
    if header in _NOTICES:
        return max(map(len, column))
    return _CELL_WIDTHS.get(header, len(header))
