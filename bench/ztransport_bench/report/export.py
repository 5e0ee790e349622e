"""A run's figures as a table, and as CSV: one row for each workload, load and variant."""

from __future__ import annotations

import csv
import os
from collections.abc import Iterator
from pathlib import Path

from ztransport_bench.analysis import statistics as st
from ztransport_bench.analysis.statistics import Costs, Scene, Summary
from ztransport_bench.host.errors import BenchError

__all__ = ["rows", "writable", "write_csv"]

COLUMNS = (
    *("label", "workload", "title", "variant", "load", "offered_rate", "messages_per_second"),
    *("throughput_ratio", "throughput_ratio_low", "throughput_ratio_high", "verdict"),
    *("p50_us", "p99_us", "cores", "server_cores", "cpu_us_per_message"),
    *("overloaded", "server_saturated", "generator_saturated", "rough", "blocks"),
    *("finding", "limited_by", "in_flight", "bytes_per_second", "server_process_us_per_message"),
    *("p99_low_us", "p99_high_us", "send_delay_p50_us"),
    *("offered", "rejected", "failed", "unfinished", "statuses"),
    *("server_cpu_us_per_message", "p90_us"),
)
FORMULA_STARTS = ("=", "+", "-", "@")


def writable(path: Path) -> Path:
    """Return `path` if a file can be written there, and raise BenchError otherwise."""
    if path.is_dir() or not os.access(path if path.exists() else path.parent, os.W_OK):
        raise BenchError(f"{path} cannot be written: name a file in a directory that exists")
    return path


def rows(summary: Summary) -> list[dict[str, object]]:
    """Return the table's rows, each with the keys `COLUMNS`. An unknown figure is None."""
    label = summary.manifest.get("label") or ""
    return [
        dict(zip(COLUMNS, (label, *_values(scene, costs)), strict=True))
        for scene in summary.scenes
        for costs in scene.costs
    ]


def write_csv(path: Path, summary: Summary) -> None:
    """Write the file in UTF-8. Raises BenchError."""
    try:
        with path.open("w", encoding="utf-8", errors="replace", newline="") as file:
            writer = csv.writer(file)
            writer.writerow(COLUMNS)
            writer.writerows(map(_cell, row.values()) for row in rows(summary))
    except OSError as error:
        raise BenchError(f"{path}: {error.strerror}; name another file with --csv") from None


def _values(scene: Scene, costs: Costs) -> Iterator[object]:
    yield from (scene.workload, scene.title, costs.variant, scene.load, scene.rate)
    yield costs.throughput and costs.throughput.median
    one = scene.between(costs.variant, scene.baseline, st.THROUGHPUT)
    yield from (one.ratio.median, one.ratio.low, one.ratio.high, one.verdict) if one else [None] * 4
    yield from (costs.response_us[0.5], costs.response_us[0.99], costs.cores, costs.server_cores)
    yield costs.cpu_us and costs.cpu_us.median
    yield from (costs.is_overloaded, costs.server_is_saturated, costs.generator_is_saturated)
    yield from (costs.rough, costs.blocks_counted)
    yield from (one and one.finding, costs.limited_by, costs.in_flight, costs.bytes_per_second)
    yield costs.role_cpu_us.get("broker")
    p99 = costs.p99_us
    yield from (p99.low, p99.high) if p99 and p99.generations > 1 else (None, None)
    yield costs.send_delay_us.get(0.5)
    yield from (costs.offered, costs.rejected, costs.failed, costs.unfinished)
    yield " ".join(f"{name}={count}" for name, count in costs.statuses.items())
    yield from (costs.server_cpu_us and costs.server_cpu_us.median, costs.response_us[0.9])


def _cell(value: object) -> object:
    """Round a number, or escape text that a spreadsheet would evaluate as a formula."""
    if isinstance(value, str) and (
        value.lstrip().startswith(FORMULA_STARTS) or value[:1] in ("\t", "\r")
    ):
        return f"'{value}"
    return round(value, 4) if isinstance(value, float) else value
