"""Formats variant names, numbers, ratios and paragraphs for reports."""

from __future__ import annotations

import math
import re
import textwrap
from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import groupby
from typing import NamedTuple

from ztransport.cli._terminal import printable
from ztransport_bench.plan.variants import EDGE, GATEWAY_TLS, TARGET
from ztransport_bench.stats import coverage, intervals, terms
from ztransport_bench.stats import statistics as st
from ztransport_bench.stats.intervals import Estimate
from ztransport_bench.stats.statistics import Comparison, Costs, Scene

__all__ = [
    "WIDTH",
    "Grid",
    "bounds",
    "brief_change",
    "brief_way",
    "change",
    "count",
    "duration",
    "durations",
    "estimate",
    "found",
    "listed",
    "marked",
    "percent",
    "proxy",
    "shortened",
    "signed",
    "state",
    "statuses",
    "supported",
    "supported_duration",
    "supported_interval",
    "way",
    "wrapped",
]

WIDTH = 80
UNKNOWN = "-"
PLUS = "+ "
"""Begins the heading and the cells of a column that adds to the one before it."""
RANGE_FACTOR = 2.0
"""A time whose interval spans more than this factor is shown as that range."""
CANNOT_TELL = "cannot tell"
BOUND_MAX = 2.0
"""A cost that may be this factor or none at all gets `CANNOT_TELL` in place of its bound."""
SPAN_MAX = 4.0
"""The same for an interval whose ends differ by more than this."""
PROXY_TITLES = {"haproxy": "HAProxy", "envoy": "Envoy", "relay": "the built-in relay"}


class Grid(NamedTuple):
    """A table's headers and cells, before it is rendered as text or HTML."""

    headers: list[str]
    rows: list[list[str]]


class Heading(str):
    """A column's heading that also knows its group, such as a cluster's choice "every hop".

    It is a `str`, so that a `Grid` keeps plain headers for all code that ignores choices. Only
    `spans` reads `choice`, to put a second line of headings above the columns.

    Any operation on the text, such as an f-string or `rjust`, returns a plain `str` without the
    choice. So finish the text first, and put the `Heading` itself into the `Grid`.
    """

    __slots__ = ("choice",)
    choice: str

    @classmethod
    def of(cls, text: str, choice: str) -> Heading:
        """Return `text` as the heading of a column that belongs to `choice`."""
        heading = cls(text)
        heading.choice = choice
        return heading


def spans(grid: Grid) -> list[tuple[str, int]]:
    """List the choices that a table's columns belong to, each with its number of columns.

    Columns without a choice have an empty one. The list is empty if no column has a choice.
    """
    choices = [header.choice if isinstance(header, Heading) else "" for header in grid.headers]
    if not any(choices):
        return []
    return [(choice, len(list(columns))) for choice, columns in groupby(choices)]


def wrapped(text: str, indent: str = "") -> list[str]:
    """Wrap text to `WIDTH`, without separating a number from its interval or unit."""
    # A NUL stands in for each space at which the line must not break.
    glued = re.sub(r"(?<=\d) (?=%|±|[µm]?s\b)", "\0", printable(text))
    lines = textwrap.wrap(glued, WIDTH, subsequent_indent=indent, break_on_hyphens=False)
    return [line.replace("\0", " ") for line in lines]


def shortened(text: str, width: int = WIDTH) -> str:
    """Truncate text to `width`, and escape terminal control characters."""
    return printable(text if len(text) <= width else f"{text[: width - 3]}...")


def way(variant: str, tls_owner: str = "") -> str:
    """Return a variant's display name, such as "TLS at nginx".

    `tls_owner` is the name of the server in "TLS in uvicorn".
    """
    if isinstance(variant, st.TargetName):
        # The user chose this name for a target, so it must not be read as a variant's.
        return str(variant)
    proxy_name = proxy(variant)
    short_proxy_name = proxy_name.split(" ")[-1]  # "relay" for "the built-in relay"
    display_names = {
        st.PLAIN: "plaintext",
        st.CONTROL_1: "plaintext (control)",
        st.CONTROL_2: "plaintext (second control)",
        st.TLS: f"TLS in {tls_owner or 'the process'}",
        st.MTLS: f"mutual TLS in {tls_owner or 'the process'}",
        GATEWAY_TLS: "TLS in the gateway",
        EDGE: "TLS at the edge",
        "proxy-plain": f"plaintext through {proxy_name}",
        "proxy-tls": f"TLS at {proxy_name}",
        "proxy-mesh": f"TLS, {short_proxy_name} pair",
        "proxy-mtls": f"mutual TLS, {short_proxy_name} pair",
        "proxy-sidecars": f"{short_proxy_name} mesh",
    }
    kind = variant.partition(":")[0]
    return display_names.get(kind, variant.removeprefix(TARGET))


def named(variant: str, tls_owner: str = "") -> str:
    """Name a variant inside a sentence."""
    if variant.startswith((st.PROXY_MESH, st.PROXY_MTLS)):
        return way(variant).replace(", ", " in the ")
    if variant.startswith(st.PROXY_SIDECARS):
        return f"the {way(variant)}"
    return way(variant, tls_owner)


def capitalised(text: str) -> str:
    """Capitalise the first letter. Unlike `str.capitalize`, this keeps the other capitals."""
    return text[0].upper() + text[1:]


def brief_way(variant: str, tls_owner: str = "") -> str:
    """Return a shorter display name, for a table or chart that also has "TLS in the process"."""
    return (
        "mutual TLS" if variant == st.MTLS else way(variant, tls_owner).replace("the built-in ", "")
    )


def heading(variant: str) -> str:
    """Return a variant's name as the heading of a narrow column."""
    return "TLS" if variant == st.TLS else brief_way(variant)


def proxy(variant: str) -> str:
    """Return the display name of a variant's proxy; empty if it has none."""
    name = variant.partition(":")[2].partition(" ")[0]
    return PROXY_TITLES.get(name, name)


def marked(text: str, *scenes: Scene) -> str:
    """Append "rough" to a title if the results include measurements disturbed by other load."""
    return f"{text}, {coverage.ROUGH}" if any(scene.rough for scene in scenes) else text


def state(costs: Costs) -> str:
    """Name a variant's overload or saturation at an offered rate; empty if there is none."""
    if costs.state != terms.CARRIED:
        return costs.state
    return "load generator saturated" if costs.generator_is_saturated else ""


def reason(reason: terms.Reason | None) -> str:
    """Format why a variant is ruled out, or why the run cannot tell."""
    if reason is None:
        return ""
    cause = reason.cause
    figures = reason.figures
    if cause in (terms.REJECTS, terms.SHEDS):
        return f"{cause} {percent(*figures)}"
    if cause == terms.MISSED:
        return f"{percent(*figures)} {cause}"
    if cause == terms.REACHED:
        text = f"{cause} {count(figures[0])}/s"
        if len(figures) > 1:  # The concurrency is given only if a higher one might raise the rate.
            in_flight = figures[1]
            text += f" with {in_flight:,} in flight" if in_flight else " in closed loop"
        return text
    if cause == terms.CAPACITY:
        return f"{cause} of {count(figures[0])}/s"
    return f"{cause} {' to '.join(map(duration, figures))}".strip()


def listed(names: Sequence[str]) -> str:
    """Join names as in a sentence: "a, b and c"."""
    if not names:
        return ""
    all_but_last = ", ".join(names[:-1])
    return " and ".join(part for part in (all_but_last, names[-1]) if part)


def percent(share: float) -> str:
    """A share as a percentage of two digits: 0.0142 is "1.4 %"."""
    percentage = abs(share) * 100
    return f"{percentage:.1f} %" if percentage < 10 else f"{percentage:.0f} %"


def statuses(counts: Mapping[str, int], offered: int) -> str:
    """Calls by their gRPC or HTTP status: "NOT_FOUND 1,200 (50 %)"."""
    return ", ".join(
        f"{name} {count:,} ({percent(count / max(1, count, offered))})"
        for name, count in counts.items()
    )


def signed(ratio: float) -> str:
    """A ratio as a change: 1.08 is "+8 %"."""
    return f"{round(100 * (ratio - 1)):+,} %"


def bounds(ratio: Estimate) -> str:
    """A ratio's interval as changes, rounded outwards: "(-2 to +3 %)"."""
    # Rounding to six places first keeps a float's error from adding a whole percent.
    low = round(100 * (ratio.low - 1), 6)
    high = round(100 * (ratio.high - 1), 6)
    # An upper end just below zero stays "-0", which shows that the interval excludes zero.
    signed_high = math.copysign(math.ceil(high), high)
    return f"({math.floor(low):+,} to {signed_high:+,.0f} %)"


def change_range(ratio: Estimate) -> str:
    """Format an interval that is too wide for a point figure: "-26 to +4 %"."""
    return bounds(ratio).strip("()")


def found(ratio: Estimate, finding: str) -> str:
    """Format a ratio with its interval, as a difference, a tie or inconclusive."""
    if finding == intervals.TIE:
        return f"tie {bounds(ratio)}"
    if finding == intervals.DIFFERENCE and ratio.low >= 2:
        # For a ratio of 2 or more, whole percents would be more digits than the interval supports.
        added = replace(ratio, median=ratio.median - 1, low=ratio.low - 1, high=ratio.high - 1)
        return "+{} % (+{} to +{} %)".format(*supported_interval(added.scaled(100)))
    if finding == intervals.DIFFERENCE:
        return f"{signed(ratio.median)} {bounds(ratio)}"
    interval = bounds(ratio) if ratio.has_verdict else ""
    return f"{signed(ratio.median)} {finding} {interval}".strip()


def change(comparison: Comparison | None) -> str:
    """Format a comparison as a table cell, or a dash if it is missing."""
    return UNKNOWN if comparison is None else found(comparison.ratio, comparison.finding)


def brief_change(comparison: Comparison) -> str:
    """Format a comparison compactly, with the longer side of its interval: "-51 % ±4"."""
    ratio = comparison.ratio
    if comparison.is_noise:
        return change_range(ratio)
    return with_reach(ratio) if ratio.has_verdict else f"about {signed(ratio.median)}"


def with_reach(ratio: Estimate) -> str:
    """Format a ratio as a change, with the longer side of its interval if it has one.

    A certain change is shown as a range if ± would reach zero.
    """
    if ratio.generations < 2:
        return f"about {signed(ratio.median)}"
    points = math.ceil(round(100 * reach(ratio), 6))
    if ratio.excludes_one and points >= abs(round(100 * (ratio.median - 1))):
        return change_range(ratio)
    return f"{signed(ratio.median)} ±{points:,}"


def reach(value: Estimate) -> float:
    """Return the distance from an estimate to the farther end of its interval."""
    return max(value.high - value.median, value.median - value.low)


def supported(value: Estimate | None, digits_max: int = 3) -> str:
    """Format an estimate down to the leading digit of its uncertainty: 87,400 ±6,000 is "87,000".

    It keeps two significant digits, since one would show 3,600 and 3,400 as 4,000 and 3,000.
    """
    return UNKNOWN if value is None else supported_interval(value, 2, digits_max)[0]


def supported_interval(value: Estimate, digits_min: int = 2, digits_max: int = 3) -> list[str]:
    """Format an estimate and its two bounds like `supported`, all down to the same place."""
    # A place is a power of ten: 3 for thousands, and -1 for tenths.
    leading_place = math.floor(math.log10(abs(value.median) or 1))
    if value.has_verdict:
        uncertain_place = math.floor(math.log10(reach(value) or 1e-9))
    else:
        uncertain_place = leading_place - 1
    coarsest_place = leading_place + 1 - digits_min
    finest_place = leading_place + 1 - digits_max
    decimals = -min(coarsest_place, max(uncertain_place, finest_place))
    numbers = (value.median, value.low, value.high)
    return [f"{round(number, decimals):,.{max(0, decimals)}f}" for number in numbers]


def supported_duration(us: Estimate | None, digits_max: int = 2) -> str:
    """Format microseconds with the digits that their interval supports, or else as a range."""
    if us is None:
        return UNKNOWN
    if us.has_verdict and us.high > RANGE_FACTOR * us.low > 0:
        scale, unit = _unit(us.high)
        low = _round_to_digits(us.low / scale, 1)
        high = _round_to_digits(us.high / scale, 1)
        return f"{low:,g} to {high:,g} {unit}"
    scale, unit = _unit(abs(us.median))
    return f"{supported(us.scaled(1 / scale), digits_max)} {unit}"


def estimate(value: Estimate | None, digits: int = 2) -> str:
    """Format an estimate with its confidence interval: "1.20 (1.10 to 1.30)"."""
    if value is None:
        return UNKNOWN
    return f"{value.median:.{digits}f} ({value.low:.{digits}f} to {value.high:.{digits}f})"


def count(value: float | None) -> str:
    """A number with three significant digits: 260,412 is "260,000"."""
    if value is None:
        return UNKNOWN
    decimals = 0 if value >= 10 else 1
    return f"{_round_to_digits(value, 3):,.{decimals}f}"


def duration(us: float | None) -> str:
    """Format microseconds as µs, ms or s, whichever fits."""
    if us is None or math.isnan(us):
        return UNKNOWN
    scale, unit = _unit(us)
    return f"{_format_time(us / scale)} {unit}"


def durations(us: Estimate | None) -> str:
    """Microseconds with their interval in the same unit: "1.3 ms (0.9 to 1.9)"."""
    if us is None or not us.has_verdict:
        return duration(us.median if us else None)
    scale, _ = _unit(us.median)
    low = _format_time(us.low / scale)
    high = _format_time(us.high / scale)
    return f"{duration(us.median)} ({low} to {high})"


def _unit(us: float) -> tuple[float, str]:
    """Return the unit that suits a time: its length in µs, and its symbol."""
    if us < 1e3:
        return 1, "µs"
    if us < 1e6:
        return 1e3, "ms"
    return 1e6, "s"


def _format_time(value: float) -> str:
    decimals = 1 if value < 10 else 0
    return f"{value:,.{decimals}f}"


def _round_to_digits(value: float, significant_digits: int) -> float:
    return float(f"{value:.{significant_digits}g}")
