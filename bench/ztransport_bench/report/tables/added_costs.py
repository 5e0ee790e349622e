"""Formats the microseconds that a variant adds to plaintext, with their intervals.

The page, `--verbose`, `compare` and the manual show these. The summary has absolute figures.
"""

from __future__ import annotations

import math
from dataclasses import replace

from ztransport_bench.report.format import words
from ztransport_bench.stats import statistics as st
from ztransport_bench.stats.intervals import INCONCLUSIVE, TIE, Estimate
from ztransport_bench.stats.statistics import Scene
from ztransport_bench.stats.sweep import paired

TITLES = {st.SERVER_CPU: "server CPU time", st.P50: "median latency", st.P90: "90th percentile"}
UNCLEAR = {TIE: "no measurable cost", INCONCLUSIVE: "an inconclusive cost"}


def added_us(scene: Scene | None, variant: str, metric: str) -> Estimate | None:
    """Return the µs that a variant adds to plaintext; None if they cannot be compared."""
    if scene is None or scene.obstacle(variant, st.PLAIN):
        return None
    added: Estimate | None = getattr(scene.of(variant), f"added_{metric}_us", None)
    plaintext = getattr(scene.of(st.PLAIN), f"{metric}_us", None)
    if not (added and plaintext):
        return added
    # The errors add up as if they were small, but no variant saves more than plaintext needs.
    return replace(added, low=max(added.low, -plaintext.median))


def text(added: Estimate | None, sign: str = "+") -> str:
    """Format a difference with the longer side of its interval, rounded outwards: "+18 ±3"."""
    if added is None:
        return words.UNKNOWN
    if added.generations < 2:
        return f"about {_two_digits(added.median, sign)}"
    value, reach, decimals = _round_to_interval(added)
    return f"{value:{sign},.{decimals}f} ±{reach:,.{decimals}f}"


def _two_digits(value: float, sign: str) -> str:
    rounded = float(f"{value:.2g}")
    return f"{rounded:{sign},.10g}"


def _round_to_interval(added: Estimate) -> tuple[float, float, int]:
    """Return a difference, the longer side of its interval, and the decimals to show."""
    reach = max(words.reach(added), abs(added.median) / 1e3, 1e-3)
    # A reach that begins with 1 or 2 keeps a second digit, unless the figure then has too many.
    decimals = -math.floor(math.log10(max(reach / 3, abs(added.median) / 30, 0.01)))
    unit = 10.0**-decimals
    value = round(added.median, decimals) or 0.0  # never "-0"
    return value, math.ceil(reach / unit) * unit, max(0, decimals)


def amount(added: Estimate, sign: str = "") -> str:
    """Format a difference like `text`, but as a range if ± would reach zero."""
    value, reach, _ = _round_to_interval(added)
    if added.generations < 2 or reach < abs(value):
        return text(added, sign)
    return span(added, sign)


def span(added: Estimate, sign: str = "+") -> str:
    """Format only the interval of a difference: "-12 to +40"."""
    return f"{_two_digits(added.low, sign)} to {_two_digits(added.high, sign)}"


def is_noise(scene: Scene | None, variant: str, metric: str) -> bool:
    """Whether a variant adds an amount that is too uncertain for a point figure."""
    comparison = paired(scene, variant, st.PLAIN, metric)
    return bool(added_us(scene, variant, metric) and comparison and comparison.is_noise)


def cell(scene: Scene, variant: str, metric: str) -> str:
    """Format what a variant adds to plaintext, or its own figure if there is nothing to add to."""
    if state := scene.obstacle(variant):
        return state
    if variant == st.PLAIN or scene.obstacle(st.PLAIN):
        return words.supported(getattr(scene.of(variant), f"{metric}_us"))
    added = added_us(scene, variant, metric)
    comparison = paired(scene, variant, st.PLAIN, metric)
    if added and comparison and comparison.is_noise:
        return span(added)
    if added and comparison and comparison.cost not in UNCLEAR:
        return amount(added, "+")  # ± must not make a clear cost look like none.
    return text(added)
