"""Reads the list of `--sizes`, whose items are numbers of bytes or payload files.

Commas separate the items, so `65,536` is two sizes. No two may have the same number of bytes,
because each becomes a workload with a name such as `custom-4096`. The smoke test uses the largest.
With the user's code or a budget, each size gets its own sustained load.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from ztransport_bench.host.errors import BenchError
from ztransport_bench.plan import quantities

OPTION = "--sizes"
COUNT_MAX = 32
EXAMPLE = "such as 128,4KiB,64KiB"
THOUSANDS = re.compile(r"0\d\d(?!\S*\.)")
"""Matches the rest of 4,096 after its comma."""


class Item(NamedTuple):
    """The setting that an item of the list stands for, and the name of its file, if any."""

    setting: dict[str, object]
    file: str = ""


def parse_sizes(given: Iterable[object], folder: Path) -> list[Item]:
    """Read the items, with files relative to `folder`. Raises BenchError."""
    items = []
    for value in given:
        items += [_parse_item(part, folder) for part in _split(value, folder)]
    if not 2 <= len(items) <= COUNT_MAX:
        raise BenchError(
            f"{OPTION} takes 2 to {COUNT_MAX} sizes or files, {EXAMPLE}: for one, give --size or "
            "--payload"
        )
    return items


def relative_to_file(given: Iterable[object], folder: Path) -> list[object]:
    """Make a TOML file's payload files relative to that file. Raises BenchError."""
    values: list[object] = []
    for setting, _ in parse_sizes(given, folder):
        values += setting.values()
    return values


def _split(given: object, folder: Path) -> Iterator[object]:
    """Yield the parts of a text between its commas, unless the whole text names a file."""
    if not isinstance(given, str) or _existing_file(given, folder):
        yield given
        return
    for word in given.split(","):
        part = word.strip()
        if THOUSANDS.match(part):
            raise BenchError(f"{OPTION} {given}: commas separate the sizes, so write 4096 or 4KiB")
        if part:
            yield part


def _parse_item(given: object, folder: Path) -> Item:
    if isinstance(given, bytes):
        return Item({"payload": given})
    if not isinstance(given, Path):
        with suppress(BenchError):
            return Item({"size": quantities.size(OPTION, given)})
    if isinstance(given, str | Path) and (path := _existing_file(given, folder)):
        return Item({"payload": path}, path.name.encode(errors="replace").decode())
    shown = given if isinstance(given, str | Path | int | float) else type(given).__name__
    raise BenchError(
        f"{OPTION}: {shown} is neither a whole number of bytes nor a file: give sizes, {EXAMPLE}, "
        "or a file with one message for each"
    )


def _existing_file(name: str | Path, folder: Path) -> Path | None:
    with suppress(OSError, RuntimeError):  # The name is too long, or that of an unknown user.
        if (path := folder / Path(name).expanduser()).is_file():
            return path
    return None


def shown_item(size: int, file: str | None) -> str:
    """Format an item of `--sizes`: its size, after the name of its file if it has one."""
    return f"{file} ({quantities.shown_size(size)})" if file else quantities.shown_size(size)
