"""Variants, scenes and numbers as a reader wants them written."""

from __future__ import annotations

import math
from typing import NamedTuple

from ztransport.cli._terminal import printable
from ztransport_bench.analysis import bootstrap, coverage
from ztransport_bench.analysis import statistics as st
from ztransport_bench.analysis.bootstrap import Estimate
from ztransport_bench.analysis.statistics import Comparison, Costs, Scene

__all__ = [
    "MARKS",
    "WIDTH",
    "Grid",
    "aligned",
    "bounds",
    "change",
    "count",
    "duration",
    "is_tie",
    "marked",
    "marks",
    "noise",
    "percent",
    "proxy",
    "shortened",
    "signed",
    "title",
    "way",
]

WIDTH = 100
UNKNOWN = "-"
TIE_SHARE = 0.05
PROXY_TITLES = {"haproxy": "HAProxy", "envoy": "Envoy", "relay": "the built-in relay"}
MARKS = {"!": "overloaded", "*": "server's core saturated", "^": "load generator saturated"}


class Grid(NamedTuple):
    """A table before it is text or HTML."""

    headers: list[str]
    rows: list[list[str]]


def aligned(grid: Grid) -> list[str]:
    """The lines of a table without rules: the first column to the left, the others to the right."""
    lines = [[printable(cell) for cell in line] for line in (grid.headers, *grid.rows)]
    first, *others = (max(map(len, column)) for column in zip(*lines, strict=True))
    first = max(8, min(first, WIDTH - sum(width + 2 for width in others)))
    return [
        "  ".join([shortened(name, first).ljust(first), *map(str.rjust, cells, others)]).rstrip()
        for name, *cells in lines
    ]


def shortened(text: str, width: int = WIDTH) -> str:
    """Text as one line that fits, and that cannot control a terminal."""
    return printable(text if len(text) <= width else f"{text[: width - 3]}...")


def way(variant: str) -> str:
    """A variant in words."""
    name = proxy(variant)
    words = {
        st.PLAIN: "plaintext",
        st.TWIN_1: "plaintext (control)",
        st.TWIN_2: "plaintext (second control)",
        st.TLS: "TLS in the process",
        st.MTLS: "mutual TLS in the process",
        "proxy-plain": f"plaintext through {name}",
        "proxy-tls": f"TLS at {name}",
        "proxy-mesh": f"TLS, {name.split(' ')[-1]} pair",
        "proxy-mtls": f"mutual TLS, {name.split(' ')[-1]} pair",
    }
    return words.get(variant.partition(":")[0], variant)


def proxy(variant: str) -> str:
    """The proxy of a variant as its makers write it; empty where there is none."""
    name = variant.partition(":")[2]
    return PROXY_TITLES.get(name, name)


def title(scene: Scene) -> str:
    """A scene in words: "request/reply 128 B at 50,000 messages/s" or "…, closed loop"."""
    if scene.load == "closed":
        return f"{scene.title}, closed loop"
    return f"{scene.title} at {scene.rate or 0:,.0f} messages/s"


def marked(text: str, *scenes: Scene) -> str:
    """The title of a table, a row or a section; it says so where one of its scenes is rough."""
    return f"{text}, {coverage.ROUGH}" if any(scene.rough for scene in scenes) else text


def marks(costs: Costs) -> str:
    """The keys of `MARKS` that apply."""
    flags = costs.is_overloaded, costs.server_is_saturated, costs.generator_is_saturated
    return "".join(mark for mark, flag in zip(MARKS, flags, strict=True) if flag)


def noise(scene: Scene, metric: str) -> str:
    """The noise floor of a metric: "± 1.4 %"."""
    floor = scene.floors.get(metric)
    return "unknown" if floor is None else f"± {percent(floor - 1)}"


def percent(share: float) -> str:
    """A share as a percentage of two digits: 0.0142 is "1.4 %"."""
    shown = abs(share) * 100
    return f"{shown:.1f} %" if shown < 10 else f"{shown:.0f} %"


def signed(ratio: float) -> str:
    """A ratio as a change: 1.08 is "+8 %"."""
    return f"{round(100 * (ratio - 1)):+,} %"


def bounds(ratio: Estimate) -> str:
    """A ratio's interval as changes, rounded outwards: "(-2 to +3 %)"."""
    low, high = (round(100 * (end - 1), 6) for end in (ratio.low, ratio.high))
    return f"({math.floor(low):+,} to {math.ceil(high):+,} %)"


def is_tie(one: Comparison) -> bool:
    """Whether no difference shows. A large one that a noisy control hides is unsure, not a tie."""
    is_near = one.ratio.low <= 1 + TIE_SHARE and one.ratio.high >= 1 - TIE_SHARE
    return one.verdict == bootstrap.NOT_RESOLVED and is_near


def change(one: Comparison | None, *, with_bounds: bool = True) -> str:
    """A comparison for a table: a change, a tie, or a change that has no verdict yet."""
    if one is None:
        return UNKNOWN
    if not one.is_resolved and not is_tie(one):
        return f"{signed(one.ratio.median)}?"
    said = signed(one.ratio.median) if one.is_resolved else "tie"
    return f"{said} {bounds(one.ratio)}" if with_bounds else said


def count(value: float | None) -> str:
    """A number with three significant digits: 260,412 is "260,000"."""
    return UNKNOWN if value is None else f"{float(f'{value:.3g}'):,.{0 if value >= 10 else 1}f}"


def duration(us: float | None) -> str:
    """Microseconds in the unit that fits."""
    if us is None:
        return UNKNOWN
    value, unit = (us, "µs") if us < 1e3 else (us / 1e3, "ms") if us < 1e6 else (us / 1e6, "s")
    return f"{value:.{1 if value < 10 else 0}f} {unit}"
