"""Reads rate, CPU time and latency out of the benchmark's measurement windows."""

from __future__ import annotations

from ztransport_bench.analysis.histograms import decoded
from ztransport_bench.host.processes import BenchError
from ztransport_bench.run.driver import Measured
from ztransport_bench.run.session import Outcome


def measured(outcome: Outcome) -> Measured:
    """Return a window's measurements. Raises BenchError if the window failed."""
    if outcome.measured is None:
        raise BenchError(f"a window failed: {'; '.join(outcome.mishaps)}")
    return outcome.measured


def rate(one: Measured) -> float:
    """Return a window's completed messages per second."""
    return float(one.said["completed"] / one.said["seconds"])


def cpu_us(one: Measured) -> float:
    """Return the CPU time of all processes in µs per message."""
    return sum(used or 0.0 for used in one.spent.cpu_us_per(one.said["completed"]).values())


def quantile_us(one: Measured, kind: str, share: float) -> float:
    """Return a quantile, in µs, of a window's "response" or "service" times."""
    histogram = decoded(dict(one.said), kind)
    return histogram.value_at(share) / 1e3 if histogram else 0.0
