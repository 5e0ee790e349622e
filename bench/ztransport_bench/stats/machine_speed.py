"""Measures how much the machine's speed varied, which no counter of the kernel shows."""

from __future__ import annotations

from statistics import quantiles
from typing import TYPE_CHECKING

from ztransport_bench.plan.variants import REFERENCE
from ztransport_bench.record import validity
from ztransport_bench.record.window import Window

if TYPE_CHECKING:
    from collections.abc import Iterable


WINDOWS_MIN = 6


def swing(windows: Iterable[Window]) -> float:
    """Divide the reference's 90th percentile of throughput by its 10th; 1 if too few are known."""
    rates = []
    for window in windows:
        is_closed_reference = window.variant == REFERENCE.name and window.load == "closed"
        if is_closed_reference and validity.counts(window, rough=False):
            rates.append(window.count / window.seconds)
    if len(rates) < WINDOWS_MIN:
        return 1.0
    deciles: list[float] = quantiles(rates, n=10, method="inclusive")
    return deciles[-1] / deciles[0]
