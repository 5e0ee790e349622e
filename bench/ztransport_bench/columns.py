"""A benchmark run as a table: one row per measurement window, one numpy array per field."""

from __future__ import annotations

from collections.abc import Mapping
from itertools import compress
from typing import Any

import numpy as np
import numpy.typing as npt

from ztransport_bench._public import public
from ztransport_bench.record import Run, histograms
from ztransport_bench.record.window import Window
from ztransport_bench.result import Result, evaluate
from ztransport_bench.stats import statistics as st
from ztransport_bench.stats.statistics import Scene, Summary

__all__ = ["Runs"]

Column = npt.NDArray[Any]
NAMES = ("block", "order", "generation", "variant", "workload", "load", "valid")
NUMBERS = (
    "rate_asked",
    "count",
    "sent",
    "seconds",
    "steal_share",
    "generator_busy_share",
    "in_flight",
    "rejected",
    "bytes",
    "server_memory_bytes",
)
SHARES = {"p50": 0.5, "p90": 0.9, "p99": 0.99, "p999": 0.999}
_RESULT_KEYS = {
    "workload": "workload",
    "load": "load",
    "rate_asked": "offered_rate",
    "variant": "variant",
}
"""The columns whose values all windows of one result share, with their names in a result."""


@public
class Runs(dict[str, Column]):  # pandas reads only a dict as columns.
    """A table with one row for each measurement window. Each column is a numpy array.

    The columns `block`, `round`, `order` and `generation` give a window's position in the run. A
    new generation begins each time that the run restarts the measured processes. `variant`,
    `workload`, `load`, `rate_asked` and `in_flight` say what the window measured. The load is
    `open`, `closed`, or `connect` for the new connections that give an HTTP server's break-even.

    The measurements are `count`, `sent`, `rejected`, `bytes`, `seconds`, `throughput` (in messages
    a second), `cores`, `steal_share` and `generator_busy_share`. `cpu_us` and `cpu_us_<role>` are
    CPU times per message. The percentiles have names such as `response_p50_us` and
    `send_delay_p999_us`. In each block, `server_memory_bytes` is read only after a variant's first
    window at a load. An unknown number is NaN, such as a percentile for which there are too few
    samples.

    Four columns are flags. `valid` marks the windows in which the run found no fault, such as a
    disturbance by other programs. `counts` marks the windows that the summary uses. `unbroken`
    marks the sustained load that ends a run, and `staircase` marks the steps of the search for a
    variant's capacity.

    The attribute `run.windows` has the raw windows, as they are stored in the run's folder.
    """

    def __init__(self, result: Result, columns: Mapping[str, Column] | None = None) -> None:
        """Wrap columns; None computes them. To read a stored run, use `load`."""
        super().__init__(_compute_columns(result) if columns is None else columns)
        self.run = result.run
        self._result = result
        self._whole: Mapping[str, Column] = dict(self)
        self._conditions: list[tuple[str, object]] = []
        """The arguments of the calls of `where` that have selected these rows from `_whole`."""

    def __repr__(self) -> str:
        return f"<Runs of {self.run.path}: {self.rows} windows, {len(self)} columns>"

    def __getitem__(self, name: str) -> Column:
        if name not in self:
            raise KeyError(f"there is no column {name!r}: choose among {', '.join(self)}")
        return super().__getitem__(name)

    @property
    def rows(self) -> int:
        """The number of rows, one for each measurement window."""
        return len(self["block"])

    @property
    def rate(self) -> float | None:
        """The message rate at which the summary compares variants: `--rate`, if you gave it."""
        stated = self._result.sweep.stated
        return stated.rate if stated else None

    @property
    def p99_ms(self) -> float | None:
        """The run's latency budget, `--p99`, in milliseconds."""
        budget_s = self._result.sweep.budget_s
        return None if budget_s is None else 1e3 * budget_s

    def where(self, **equal: object) -> Runs:
        """Select the rows with the given column values: `where(variant="tls", counts=True)`."""
        kept = _matches(self, list(equal.items()))
        part = Runs(self._result, {name: column[kept] for name, column in self.items()})
        part._whole = self._whole
        part._conditions = [*self._conditions, *equal.items()]
        return part

    def _selected_result(self) -> Result:
        """Evaluate the selected windows, with those of the results that they are compared with."""
        within = [(name, wanted) for name, wanted in self._conditions if name not in _RESULT_KEYS]
        if not within:
            return self._result
        windows = compress(_windows_of(self.run), _matches(self._whole, within))
        return evaluate(self.run.with_rows(windows))

    def _has_result(self, result: Mapping[str, object]) -> bool:
        """Whether a selected window belongs to a row of `results`. A closed loop has no rate."""
        keys = ((name, result[key]) for name, key in _RESULT_KEYS.items())
        return bool(_matches(self, [(name, key) for name, key in keys if key is not None]).any())

    def summary(self) -> Summary:
        """The whole run's statistics, with confidence intervals and significance verdicts."""
        return self._result.summary


def _matches(columns: Mapping[str, Column], conditions: list[tuple[str, object]]) -> Column:
    """Mark the rows that have all of these values."""
    kept = np.ones(len(columns["block"]), dtype=bool)
    for name, wanted in conditions:
        kept &= columns[name] == wanted
    return kept


def _windows_of(run: Run) -> list[Window]:
    """List the windows that get a row."""
    steps = [window for window in run.rows if window.staircase]
    sustained_loads = [window for window in run.rows if window.is_sustained]
    new_connections = [window for window in run.rows if window.has_new_connections]
    return [*st.measured(run), *steps, *sustained_loads, *new_connections]


def _compute_columns(result: Result) -> dict[str, Column]:
    scenes = {(scene.workload, scene.load, scene.rate): scene for scene in result.summary.scenes}
    windows = _windows_of(result.run)
    rows = [_build_row(window, scenes.get(st.scene_key(window))) for window in windows]
    names = list(rows[0]) if rows else NAMES
    columns = {}
    for name in names:
        columns[name] = np.array([row[name] for row in rows])
    return columns


def _build_row(window: Window, scene: Scene | None) -> dict[str, object]:
    row: dict[str, object] = {name: getattr(window, name) for name in NAMES}
    row["round"] = window.round
    row["counts"] = scene is not None and scene.counts(window)
    for name in NUMBERS:
        row[name] = _float_or_nan(getattr(window, name))
    row["throughput"] = window.count / window.seconds if window.seconds else np.nan
    row["cores"] = st.cores(window)
    row["cpu_us"] = _float_or_nan(st.value(window, st.CPU))
    for role in st.ROLES:
        row[f"cpu_us_{role}"] = _float_or_nan(window.cpu_us.get(role))
    for kind in histograms.KINDS:
        histogram = window.histogram(kind)
        for name, share in SHARES.items():
            row[f"{kind}_{name}_us"] = _float_or_nan(histograms.percentile_us(histogram, share))
    row["unbroken"] = window.is_sustained
    row["staircase"] = window.staircase
    return row


def _float_or_nan(value: float | None) -> float:
    return np.nan if value is None else float(value)
