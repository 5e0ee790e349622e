"""`python -m tests.key_formats`: load every cell of the key matrix and print what came of it."""

from __future__ import annotations

import tempfile
from pathlib import Path

from tests.key_formats import cells
from tests.key_formats.cells import LOADS, Outcome

BY_RENAME, IN_PLACE = "replaced by rename while it is read", "rewritten in place while it is read"
WHOLE_OR_REFUSED = "loads, or is refused as what was there at that moment"


def measured() -> list[tuple[str, Outcome]]:
    """Every cell with its outcome. Raises AssertionError where one is not as it must be."""
    found = []
    for cell in cells.cells():
        with tempfile.TemporaryDirectory(prefix="ztransport-keys-") as folder:
            outcome = cells.outcome(cell, Path(folder))
        assert is_expected(cell.expected, outcome.text), f"{cell.name}: {outcome.text}"
        found.append((cell.name, outcome))
    return [*found, *_replaced()]


def is_expected(expected: str, text: str) -> bool:
    """Whether an outcome is what a cell asks for."""
    return text == LOADS if expected == LOADS else text != LOADS and expected in text


def _replaced() -> list[tuple[str, Outcome]]:
    with tempfile.TemporaryDirectory(prefix="ztransport-keys-") as folder:
        texts = cells.replaced(Path(folder), cells.by_rename)
        assert texts == {LOADS}, texts
        cells.replaced(Path(folder), cells.in_place)
    return [(BY_RENAME, Outcome(LOADS, 0.0)), (IN_PLACE, Outcome(WHOLE_OR_REFUSED, 0.0))]


def table(found: list[tuple[str, Outcome]]) -> str:
    """The matrix as Markdown."""
    lines = ["| key file | outcome |", "|---|---|"]
    return "\n".join([*lines, *(f"| {name} | {outcome.text} |" for name, outcome in found)])


def main() -> None:
    """Print the matrix."""
    found = measured()
    print(table(found))
    slowest = max(found, key=lambda one: one[1].seconds)
    print(f"\nslowest: {slowest[0]}, {slowest[1].seconds * 1e3:.1f} ms")


if __name__ == "__main__":
    main()
