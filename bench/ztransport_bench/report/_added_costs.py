"""Formats the CPU time and latency that a variant adds to plaintext, with their intervals."""

from __future__ import annotations

import math
from typing import NamedTuple

from ztransport_bench.analysis import statistics as st
from ztransport_bench.analysis.intervals import Estimate
from ztransport_bench.analysis.statistics import Scene
from ztransport_bench.report import words

TITLES = {st.SERVER_CPU: "server CPU time", st.P50: "median latency", st.P90: "90th percentile"}
NO_COST = "no measurable cost"


def level(scene: Scene, variant: str, metric: str) -> Estimate | None:
    """Return a variant's own figure in µs, for a metric of `TITLES`."""
    costs = scene.of(variant)
    return getattr(costs, f"{metric}_us") if costs else None


def of(scene: Scene | None, variant: str, metric: str) -> Estimate | None:
    """Return the µs that a variant adds to plaintext; None if they cannot be compared."""
    costs = scene.of(variant) if scene else None
    return getattr(costs, f"added_{metric}_us") if costs else None


def is_comparable(scene: Scene, metric: str) -> bool:
    """Whether a variant can add anything: if plaintext fills the core, all use the same time."""
    plain = scene.of(st.PLAIN)
    return not (scene.rate and metric == st.SERVER_CPU and plain and plain.server_is_saturated)


def text(more: Estimate | None, sign: str = "+") -> str:
    """Format a difference with the longer side of its interval, rounded outwards: "+18 ±3"."""
    if more is None:
        return words.UNKNOWN
    if more.generations < 2:
        return f"about {float(f'{more.median:.2g}'):{sign},.10g}"
    value, reach, digits = _rounded(more)
    return f"{value:{sign},.{digits}f} ±{reach:,.{digits}f}"


def _rounded(more: Estimate) -> tuple[float, float, int]:
    """Return a difference, the longer side of its interval, and the decimals to show."""
    reach = max(more.high - more.median, more.median - more.low, abs(more.median) / 1e3, 1e-3)
    # A reach that begins with 1 or 2 keeps a second digit, unless the figure then has too many.
    decimals = -math.floor(math.log10(max(reach / 3, abs(more.median) / 30, 0.01)))
    unit = 10.0**-decimals
    return round(more.median, decimals) or 0.0, math.ceil(reach / unit) * unit, max(0, decimals)


def ceiling(more: Estimate) -> str | None:
    """Format the upper bound of a difference whose interval includes zero; None if it does not."""
    if more.generations < 2 or not more.low <= 0 <= more.high:
        return None
    unit = 10.0 ** math.floor(math.log10(max(more.high, 0.1)) - 1)
    return f"{math.ceil(more.high / unit) * unit:,.10g}"


def amount(more: Estimate, sign: str = "") -> str:
    """Format a measurable difference: like `text`, but as a range if ± would reach zero."""
    value, reach, _ = _rounded(more)
    if more.generations < 2 or reach < abs(value):
        return text(more, sign)
    return " to ".join(f"{float(f'{end:.2g}'):{sign},.10g}" for end in (more.low, more.high))


def cell(scene: Scene, variant: str, metric: str) -> str:
    """Format what a variant adds to plaintext, or its own figure if there is nothing to add to."""
    if variant == st.PLAIN or not scene.of(st.PLAIN):
        own = level(scene, variant, metric)
        return words.supported_interval(own)[0] if own else words.UNKNOWN
    if not is_comparable(scene, metric):
        return "saturated"
    return text(of(scene, variant, metric))


class Addition(NamedTuple):
    """What a variant adds, plaintext's own figure, and the former's share of the latter.

    If the cost is not measurable, `share` is None, and `amount` is its upper bound.
    """

    amount: str
    base: str
    share: str | None


def addition(scene: Scene, variant: str, metric: str) -> Addition | None:
    """Format what a variant adds to plaintext for a sentence; None if they cannot be compared."""
    more, base = of(scene, variant, metric), level(scene, st.PLAIN, metric)
    if more is None or base is None:
        return None
    plain = f"{cell(scene, st.PLAIN, metric)} µs"
    if most := ceiling(more):
        return Addition(f"at most {most} µs", plain, None)
    share = words.signed(1 + more.median / base.median).removeprefix("+")
    return Addition(f"{amount(more)} µs", plain, share)
