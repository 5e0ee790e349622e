"""A run's figures as a table, and as CSV: one row for each workload, load and variant."""

from __future__ import annotations

import csv
import os
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from ztransport_bench.analysis import statistics as st
from ztransport_bench.analysis.intervals import Estimate
from ztransport_bench.analysis.statistics import Comparison, Costs, Scene, Summary
from ztransport_bench.host.errors import BenchError
from ztransport_bench.report import _added_costs

__all__ = ["rows", "writable", "write_csv"]


class _Row(NamedTuple):
    label: str
    scene: Scene
    costs: Costs

    @property
    def change(self) -> Comparison | None:
        return self.scene.between(self.costs.variant, self.scene.baseline, st.THROUGHPUT)

    @property
    def p99(self) -> Estimate | None:
        """The p99, if it has an interval."""
        found = self.costs.p99_us
        return found if found and found.generations > 1 else None


class _Column(NamedTuple):
    meaning: str
    """The column's entry in the manual."""
    value: Callable[[_Row], object]


def _added_columns(metric: str) -> dict[str, _Column]:
    """Return the columns for what a variant adds to plaintext, and for its interval."""

    def column(meaning: str, field: str) -> _Column:
        def value(row: _Row) -> object:
            added = _added_costs.of(row.scene, row.costs.variant, metric)
            is_known = added is not None and (field == "median" or added.generations > 1)
            return getattr(added, field) if is_known else None

        return _Column(meaning, value)

    return {
        f"added_{metric}_us": column(
            f"the {_added_costs.TITLES[metric]} added to plaintext's", "median"
        ),
        f"added_{metric}_low_us": column("the lower end of its 95 % interval", "low"),
        f"added_{metric}_high_us": column("the upper end of its 95 % interval", "high"),
    }


# Programs read the CSV by position too, so a new column goes at the end.
_COLUMNS = {
    "label": _Column("the run's `--label`", lambda row: row.label),
    "workload": _Column("the preset's name, or `custom`", lambda row: row.scene.workload),
    "title": _Column("the workload in words", lambda row: row.scene.title),
    "variant": _Column("the name of the variant or target", lambda row: row.costs.variant),
    "load": _Column(
        "`open` at an offered rate, `closed` at a fixed concurrency", lambda row: row.scene.load
    ),
    "offered_rate": _Column("messages a second offered in open loop", lambda row: row.scene.rate),
    "messages_per_second": _Column(
        "the throughput achieved", lambda row: _estimate(row.costs.throughput)
    ),
    "throughput_ratio": _Column(
        "closed-loop throughput over that of plaintext, or of the first target",
        lambda row: row.change and row.change.ratio.median,
    ),
    "throughput_ratio_low": _Column(
        "the lower end of that ratio's 95 % interval",
        lambda row: row.change and row.change.ratio.low,
    ),
    "throughput_ratio_high": _Column(
        "the upper end of that ratio's 95 % interval",
        lambda row: row.change and row.change.ratio.high,
    ),
    "verdict": _Column(
        "on the throughput ratio: `resolved`, `not resolved` or `too few blocks`",
        lambda row: row.change and row.change.verdict,
    ),
    "p50_us": _Column("the median latency", lambda row: row.costs.response_us[0.5]),
    "p99_us": _Column("the 99th percentile of latency", lambda row: row.costs.response_us[0.99]),
    "cores": _Column("cores used, the clients' included", lambda row: row.costs.cores),
    "server_cores": _Column(
        "cores used by the servers and their proxies", lambda row: row.costs.server_cores
    ),
    "cpu_us_per_message": _Column(
        "CPU time, the clients' included", lambda row: _estimate(row.costs.cpu_us)
    ),
    "overloaded": _Column(
        "whether it fell behind the offered rate", lambda row: row.costs.is_overloaded
    ),
    "server_saturated": _Column(
        "whether a core of the server's side was 90 % busy",
        lambda row: row.costs.server_is_saturated,
    ),
    "generator_saturated": _Column(
        "whether the load generator's core was the limit",
        lambda row: row.costs.generator_is_saturated,
    ),
    "rough": _Column("whether disturbed windows had to be used", lambda row: row.costs.rough),
    "blocks": _Column("the number of usable blocks", lambda row: row.costs.blocks_counted),
    "finding": _Column(
        "on the throughput ratio: `difference`, `tie` or `inconclusive`",
        lambda row: row.change and row.change.finding,
    ),
    "limited_by": _Column("the bottleneck of a closed loop", lambda row: row.costs.limited_by),
    "in_flight": _Column("the concurrency of a closed loop", lambda row: row.costs.in_flight),
    "bytes_per_second": _Column(
        "payload bytes in both directions", lambda row: row.costs.bytes_per_second
    ),
    "server_process_us_per_message": _Column(
        "CPU time of the process that runs the handler",
        lambda row: row.costs.role_cpu_us.get("broker"),
    ),
    "p99_low_us": _Column(
        "the lower end of the p99's 95 % interval", lambda row: row.p99 and row.p99.low
    ),
    "p99_high_us": _Column(
        "the upper end of the p99's 95 % interval", lambda row: row.p99 and row.p99.high
    ),
    "send_delay_p50_us": _Column(
        "the load generator's median delay, which the latency includes",
        lambda row: row.costs.send_delay_us.get(0.5),
    ),
    "offered": _Column("the messages of all windows", lambda row: row.costs.offered),
    "rejected": _Column("messages that the server rejected", lambda row: row.costs.rejected),
    "failed": _Column("messages that ended with another error", lambda row: row.costs.failed),
    "unfinished": _Column("messages that got no reply in time", lambda row: row.costs.unfinished),
    "statuses": _Column(
        "gRPC statuses other than OK, as `NAME=COUNT`",
        lambda row: " ".join(f"{name}={count}" for name, count in row.costs.statuses.items()),
    ),
    "server_cpu_us_per_message": _Column(
        "CPU time of the servers and their proxies", lambda row: _estimate(row.costs.server_cpu_us)
    ),
    "p90_us": _Column("the 90th percentile of latency", lambda row: row.costs.response_us[0.9]),
    **_added_columns(st.SERVER_CPU),
    **_added_columns(st.P50),
    "overall_p99_us": _Column(
        "the p99 with the disturbed windows, which `p99_us` leaves out",
        lambda row: row.costs.overall and row.costs.overall.p99_us,
    ),
    "unbroken_seconds": _Column(
        "the length of the sustained load that ended the run, for the variant and rate that got it",
        lambda row: row.costs.unbroken and row.costs.unbroken.seconds,
    ),
    "unbroken_p99_us": _Column(
        "the p99 under that load", lambda row: row.costs.unbroken and row.costs.unbroken.p99_us
    ),
    "unbroken_slowest_us": _Column(
        "the slowest request under that load",
        lambda row: row.costs.unbroken and row.costs.unbroken.slowest_us,
    ),
}
COLUMNS = tuple(_COLUMNS)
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
        {name: column.value(_Row(label, scene, costs)) for name, column in _COLUMNS.items()}
        for scene in (*summary.scenes, *summary._checks)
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


def _estimate(found: Estimate | None) -> float | None:
    return found.median if found else None


def _cell(value: object) -> object:
    """Round a number, or escape text that a spreadsheet would evaluate as a formula."""
    if isinstance(value, str) and (
        value.lstrip().startswith(FORMULA_STARTS) or value[:1] in ("\t", "\r")
    ):
        return f"'{value}"
    return round(value, 4) if isinstance(value, float) else value
