"""Reads rate, CPU time and latency out of the benchmark's measurement windows."""

from __future__ import annotations

from ztransport_bench.host.processes import BenchError
from ztransport_bench.record.histograms import decoded
from ztransport_bench.testbed.load_generator import Measured
from ztransport_bench.testbed.session import Outcome


def measured(outcome: Outcome) -> Measured:
    """Return the results of one measurement window. Raises BenchError if measuring failed."""
    if outcome.measured is None:
        raise BenchError(f"a window failed: {'; '.join(outcome.mishaps)}")
    return outcome.measured


def rate(one: Measured) -> float:
    """Return the messages per second that were completed in a measurement window."""
    return float(one.said["completed"] / one.said["seconds"])


def cpu_us(one: Measured) -> float:
    """Return the CPU time of all processes in µs per message."""
    return sum(used or 0.0 for used in one.spent.cpu_us_per(one.said["completed"]).values())


def quantile_us(one: Measured, kind: str, share: float) -> float:
    """Return a latency quantile in µs. `kind` is "response" or "service".

    Response time counts from a request's scheduled send, and service time from its actual send.
    """
    histogram = decoded(dict(one.said), kind)
    return histogram.value_at(share) / 1e3 if histogram else 0.0
