"""Formats the membership comparison: a row for each metric, a column for each contender."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from comparisons.membership.contenders import KINSHIP, OURS
from ztransport_bench import record
from ztransport_bench.report.format import markdown, words

HEADERS = ("members, UDP loss", "figure", KINSHIP, OURS, "ours / kinship")
Results = dict[str, Any]
RATIO_DIGITS = 2


def _seconds(value: float | None) -> str:
    if value is None:
        return "-"
    # One run of ten kills supports no more than two digits.
    value = float(f"{value:.2g}")
    if value < 1:
        return f"{value * 1e3:g} ms"
    decimals = 1 if value < 10 else 0
    return f"{value:.{decimals}f} s"


def _plain(value: float | None) -> str:
    return "-" if value is None else f"{value:.0f}"


def _cpu(value: float | None) -> str:
    return "-" if value is None else f"{value:.2f} ms/s"


Figure = tuple[str, tuple[str, ...], Callable[[float | None], str]]
FIGURES: tuple[Figure, ...] = (
    ("kill -9 to failed, p50", ("kills", "seconds_to_each", "p50"), _seconds),
    ("kill -9 to failed, p99", ("kills", "seconds_to_each", "p99"), _seconds),
    ("first to last detection, p50", ("kills", "seconds_from_first_to_last", "p50"), _seconds),
    ("first to last detection, max", ("kills", "seconds_from_first_to_last", "max"), _seconds),
    ("kills", ("kills", "kills"), _plain),
    ("detections missed", ("kills", "unnoticed"), _plain),
    ("graceful leave, p50", ("leaves", "p50"), _seconds),
    ("graceful leave, p99", ("leaves", "p99"), _seconds),
    ("leaves missed", ("leaves", "missed"), _plain),
    ("all join at once, until all see all", ("wave", "max"), _seconds),
    ("joins unfinished", ("wave", "unfinished"), _plain),
    ("idle UDP payload per member, B/s", ("idle", "udp_payload_bytes_per_second"), _plain),
    ("idle payload including TCP, B/s", ("idle", "payload_bytes_per_second"), _plain),
    ("idle traffic including headers, B/s", ("idle", "packet_bytes_per_second"), _plain),
    ("idle CPU per member", ("idle", "cpu_ms_per_second"), _cpu),
    ("false deaths", ("false", "deaths"), _plain),
    ("false suspicions", ("false", "suspicions"), _plain),
)


def _find(cell: Results | None, path: tuple[str, ...]) -> float | None:
    value: Any = cell
    for key in path:
        value = value.get(key) if isinstance(value, dict) else None
    return float(value) if value is not None else None


def _rows(cells: list[Results]) -> list[tuple[str, ...]]:
    rows: list[tuple[str, ...]] = []
    for size, loss in sorted({(cell["size"], cell["loss"]) for cell in cells}):
        by_name = {
            cell["contender"]: cell
            for cell in cells
            if (cell["size"], cell["loss"]) == (size, loss)
        }
        for title, path, show in FIGURES:
            theirs, ours = (_find(by_name.get(name), path) for name in (KINSHIP, OURS))
            ratio = f"{ours / theirs:.{RATIO_DIGITS}f}" if theirs and ours is not None else ""
            rows.append((f"{size}, {loss:g} %", title, show(theirs), show(ours), ratio))
    return rows


def overview(found: record.Record) -> str:
    """Tabulate the membership comparison for its largest cluster, with a column per loss rate.

    The figures that are zero throughout are named in a sentence below the table.
    """
    cells = {(cell["size"], cell["loss"], cell["contender"]): cell for cell in found["cells"]}
    largest = max(size for size, _, _ in cells)
    columns = sorted({key[:2] for key in cells if key[0] == largest})

    def pair(column: tuple[int, float], figure: Figure) -> str:
        _, path, show = figure
        return " / ".join(show(_find(cells.get((*column, name)), path)) for name in (OURS, KINSHIP))

    headers = [f"{OURS} / {KINSHIP} {found['versions'][KINSHIP]}"]
    headers += [f"{size} members, {loss:g} % loss" for size, loss in columns]
    rows = []
    zeros = []
    for figure in FIGURES:
        title, _, _ = figure
        pairs = [pair(column, figure) for column in columns]
        if set(pairs) == {"0 / 0"}:
            zeros.append(title)
        else:
            rows.append([title, *pairs])
    text = markdown.table(headers, rows)
    if zeros:
        text += f"\n\nThese counts were 0 for both libraries: {words.listed(zeros)}."
    return text


def table(found: record.Record) -> str:
    """Format a record as a Markdown table, followed by its missing measurements."""
    versions = ", ".join(f"{name} {version}" for name, version in found["versions"].items())
    lines = [versions, "", markdown.table(HEADERS, _rows(found["cells"]))]
    return "\n".join([*lines, *(f"missing: {cell}" for cell in found["missing"])])
