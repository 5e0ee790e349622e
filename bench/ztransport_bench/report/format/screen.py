"""Fits a summary to one screen, by leaving out its least important parts. The page has them all."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from enum import IntEnum
from itertools import pairwise

from ztransport_bench.report.format import table_layout, words
from ztransport_bench.report.format.cells import MARK
from ztransport_bench.report.format.words import Grid

LINES_MAX = 23
"""With the line that names the page, a summary fills a terminal of 24 lines."""
ROWS_MAX = 11
"""A longer table would leave no room for the advice."""
_MORE = "The page has more."


class Rank(IntEnum):
    """How much a reader needs a part. The highest rank is left out first."""

    ESSENTIAL = 0
    WARNING = 1
    REASON = 2
    REMARK = 3
    EXTRA = 4


@dataclass(frozen=True, eq=False)
class Part:
    """A table, or a sentence."""

    content: Grid | str
    rank: Rank = Rank.ESSENTIAL
    starts_line: bool = True
    indent: str = ""
    """What begins the further lines of the paragraph that this part starts."""


Block = Sequence[Part]
"""The parts between two blank lines."""


def paragraph(sentences: Iterable[str], rank: Rank, indent: str = "") -> list[Part]:
    """Make a paragraph, of which single sentences may be left out."""
    texts = [text for text in sentences if text]
    return [Part(text, rank, number == 0, indent) for number, text in enumerate(texts)]


def continued(sentences: Iterable[str], rank: Rank) -> list[Part]:
    """Like `paragraph`, but on the line of the part before."""
    return [Part(text, rank, starts_line=False) for text in sentences if text]


def thinned(grid: Grid) -> Grid:
    """Keep at most `ROWS_MAX` evenly spaced rows, with the first and the last."""
    if len(grid.rows) <= ROWS_MAX:
        return grid
    step = (len(grid.rows) - 1) / (ROWS_MAX - 1)
    return Grid(grid.headers, [grid.rows[round(number * step)] for number in range(ROWS_MAX)])


def fitted(blocks: Sequence[Block]) -> str:
    """Format the blocks in at most `LINES_MAX` lines.

    Parts are taken by rank, and within a rank from the top, as long as they fit. Blank lines give
    way to all parts but the extras.
    """
    needed = [[part for part in block if part.rank != Rank.EXTRA] for block in blocks]
    if not _fits_densely(_whole(needed)):
        *upper, last = needed
        more = Part(_MORE, starts_line=False)
        text = _most([*upper, [*last, more]], _fits_densely)
    elif _fits(_whole(needed)):
        text = _most(blocks, _fits)
    else:
        text = _whole(needed)
    return text.replace("\n\n", "\n", max(0, len(text.splitlines()) - LINES_MAX))


def _fits(text: str) -> bool:
    return len(text.splitlines()) <= LINES_MAX


def _fits_densely(text: str) -> bool:
    return _fits(text.replace("\n\n", "\n"))


def _most(blocks: Sequence[Block], fits: Callable[[str], bool]) -> str:
    """Format the essential parts, and as many others as fit."""
    parts = [part for block in blocks for part in block]
    before = {part: previous for block in blocks for previous, part in pairwise(block)}
    kept = {part for part in parts if part.rank == Rank.ESSENTIAL}

    def text_of(chosen: set[Part]) -> str:
        return _whole([[part for part in block if part in chosen] for block in blocks])

    for part in sorted(parts, key=lambda part: part.rank):
        # A sentence may refer to the one before it, or to its table.
        is_orphan = not part.starts_line and part in before and before[part] not in kept
        if not is_orphan and fits(text_of(kept | {part})):
            kept.add(part)
    return text_of(kept)


def _whole(blocks: Sequence[Block]) -> str:
    """Format all parts. The legend of the mark is left out if no table has the mark."""
    grids = [part.content for block in blocks for part in block if isinstance(part.content, Grid)]
    has_mark = any(cell.endswith(MARK) for grid in grids for row in grid.rows for cell in row)
    texts = []
    for block in blocks:
        parts = [part for part in block if has_mark or not _is_legend(part)]
        texts.append("\n".join(_lines(parts)))
    return "\n\n".join(text for text in texts if text)


def _is_legend(part: Part) -> bool:
    return isinstance(part.content, str) and part.content.startswith(f"{MARK} ")


def _lines(block: Block) -> list[str]:
    paragraphs: list[list[Part]] = []
    for part in block:
        if part.starts_line or not paragraphs or isinstance(paragraphs[-1][0].content, Grid):
            paragraphs.append([])
        paragraphs[-1].append(part)
    lines = []
    for parts in paragraphs:
        first = parts[0]
        if isinstance(first.content, Grid):
            lines += table_layout.terminal_lines(first.content)
        else:
            lines += words.wrapped(" ".join(str(part.content) for part in parts), first.indent)
    return lines
