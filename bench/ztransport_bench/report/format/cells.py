"""The rules for one cell of the summary, which the leading chart follows too.

A cell has one absolute figure: plaintext's, times the variant's paired ratio to plaintext, as in
the CSV file. Noise can put that figure ahead of plaintext's, and only the mark then keeps a reader
from taking it for a gain.

- A significant difference, the baseline and the control show their figure.
- A figure within noise of the baseline gets `MARK`.
- With too few samples for a verdict, a figure stands unmarked, unless it is ahead of plaintext.
- An overloaded variant, or a saturated one in a comparison, shows that word.
- At normal priority, a p99 is its interval, and is compared with nothing: a few stalls decide it.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable
from decimal import ROUND_CEILING, ROUND_FLOOR, Context
from typing import NamedTuple

from ztransport_bench.plan.variants import CONTROLS
from ztransport_bench.report.format import words
from ztransport_bench.stats import intervals, terms
from ztransport_bench.stats import statistics as st
from ztransport_bench.stats.statistics import Comparison, Costs, Scene

MARK = "~"
_LARGE_COST = 0.1
"""The legend names a cost that the mark may hide if it exceeds this share."""
_METRIC_NAMES = {
    st.THROUGHPUT: "throughput",
    st.P50: "the median",
    st.P90: "the p90",
    st.P99: "the p99",
    st.SERVER_CPU: "CPU time",
}


class Cell(NamedTuple):
    """One result, before it gets its unit."""

    figure: float | None = None
    """Messages a second, or microseconds."""
    word: str = ""
    """What stands in place of a figure, such as "overloaded"."""
    hidden_cost: float | None = None
    """For a marked result, the most that it may cost as a share; infinite if that is unknown."""
    metric: str = ""
    """For a marked result, what it measures."""
    interval: tuple[float, float] | None = None
    """The bounds that are shown in place of the figure."""
    shares: tuple[float, float] | None = None
    """For the CPU time behind a proxy: the servers' part, and the proxies'."""

    @property
    def is_marked(self) -> bool:
        """Whether the run cannot tell this result from the baseline's."""
        return self.hidden_cost is not None


def cell_of(scene: Scene, variant: str, metric: str) -> Cell:
    """Apply the module's rules to one metric of one variant."""
    cell = _judged_cell(scene, variant, metric)
    costs = scene.of(variant)
    if metric != st.SERVER_CPU or not (costs and cell.figure):
        return cell
    by_role = costs.role_cpu_us
    server_us = by_role.get("gateway", 0) + by_role.get("broker", 0)
    proxy_us = by_role.get("server_proxy")
    return cell._replace(shares=(server_us, proxy_us)) if server_us and proxy_us else cell


def _judged_cell(scene: Scene, variant: str, metric: str) -> Cell:
    state = scene.obstacle(variant)
    is_compared = len(scene.costs) > 1
    if state == terms.OVERLOADED or (state == terms.SATURATED and is_compared):
        return Cell(word=str(state))
    figure = figure_of(scene.of(variant), metric)
    if state == terms.NOT_MEASURED or not figure:
        return Cell(word=words.UNKNOWN)
    if metric == st.P99 and not scene.has_high_priority:
        return Cell(figure, interval=p99_interval(scene.of(variant)))
    baseline = figure_of(scene.of(scene.baseline), metric)
    if variant in (scene.baseline, *CONTROLS):
        return Cell(figure)
    if not baseline or scene.obstacle(scene.baseline):
        return Cell(figure)

    is_ahead = figure > baseline if metric == st.THROUGHPUT else figure < baseline
    # Either of two external endpoints may be the faster one.
    is_implausible = is_ahead and not scene.has_targets
    comparison = scene.between(variant, scene.baseline, metric)
    if comparison is None or not has_enough_samples(comparison):
        return Cell(figure, hidden_cost=math.inf) if is_implausible else Cell(figure)
    if is_significant(comparison) and (comparison.ratio.has_verdict or not is_implausible):
        return Cell(figure)
    return Cell(figure, hidden_cost=_worst_cost(comparison), metric=metric)


def figure_of(costs: Costs | None, metric: str) -> float | None:
    """Return a variant's figure for one metric, as the CSV file has it."""
    if costs is None:
        return None
    estimates = {
        st.THROUGHPUT: costs.throughput,
        st.P50: costs.p50_us,
        st.P90: costs.p90_us,
        st.P99: costs.p99_us,
        st.SERVER_CPU: costs.server_cpu_us,
    }
    estimate = estimates[metric]
    return estimate.median if estimate else None


def p99_interval(costs: Costs | None) -> tuple[float, float] | None:
    """Return the bounds of a variant's p99; None if too few samples support them."""
    p99_us = costs.p99_us if costs else None
    return (p99_us.low, p99_us.high) if p99_us and _is_reliable(p99_us) else None


def has_enough_samples(comparison: Comparison) -> bool:
    """Whether noise can be told from a difference."""
    return _is_reliable(comparison.ratio)


def _is_reliable(estimate: intervals.Estimate) -> bool:
    """Whether an interval rests on enough blocks. A provisional result counts its rounds."""
    return estimate.has_verdict or estimate.generations >= intervals.BLOCKS_MIN


def is_significant(comparison: Comparison) -> bool:
    """Whether two variants differ. A provisional result has only its interval to go by."""
    if comparison.ratio.has_verdict:
        return comparison.finding == intervals.DIFFERENCE
    return has_enough_samples(comparison) and comparison.ratio.excludes_one


def _worst_cost(comparison: Comparison) -> float:
    if comparison.metric == st.THROUGHPUT:
        return max(0, 1 - comparison.ratio.low)
    return max(0, comparison.ratio.high - 1)


def unit_of(cells: Iterable[Cell], metric: str) -> str:
    """Choose one unit for cells that are read together, so that their digits compare."""
    if metric == st.THROUGHPUT:
        return ""
    cells = list(cells)
    if any(cell.interval for cell in cells):  # Two bounds in µs would not fit the table.
        return "ms" if any(cell.interval and cell.interval[1] > 990 for cell in cells) else "µs"
    smallest_us = min((cell.figure for cell in cells if cell.figure), default=0)
    return "ms" if smallest_us >= 1_000 else "µs"


def text(cell: Cell, unit: str) -> str:
    """Format a cell: "43,300", "340 µs ~", an interval or a word."""
    if cell.figure is None:
        return cell.word
    scale = 1_000 if unit == "ms" else 1
    if cell.interval:
        low, high = (bound / scale for bound in cell.interval)
        return f"{_bound(low, ROUND_FLOOR)}\N{EN DASH}{_bound(high, ROUND_CEILING)} {unit}"
    figure = f"{_round(cell.figure / scale)} {unit}".rstrip()
    return f"{figure} {MARK}" if cell.is_marked else figure


def split_text(cell: Cell, unit: str) -> str:
    """Like `text`, but a CPU time behind a proxy is a sum: "124 + 97 µs"."""
    if not cell.shares:
        return text(cell, unit)
    server_us, proxy_us = cell.shares
    server = _round(server_us / (1_000 if unit == "ms" else 1))
    return f"{server} + {text(cell._replace(figure=proxy_us), unit)}"


def _bound(value: float, rounding: str) -> str:
    """Round an interval's end outwards, to two digits, or to one below 1."""
    context = Context(prec=2 if value >= 1 else 1, rounding=rounding)
    return f"{context.create_decimal(f'{value:.6g}'):,f}"


def _round(value: float) -> str:
    """Round by at most 1 %, so that two figures still divide to the percentage of the advice."""
    three_digits = float(f"{value:.3g}")
    decimals = 0 if three_digits >= 50 else 2 - math.floor(math.log10(three_digits))
    return f"{three_digits:,.{decimals}f}"


def mebibytes(byte_count: int | None) -> str:
    """Format memory in whole MiB, without the unit."""
    return f"{byte_count / 2**20:,.0f}" if byte_count else words.UNKNOWN


def legend(cells: Iterable[Cell], baseline: str) -> str:
    """Explain the mark and the intervals; empty if no cell has either."""
    cells = list(cells)
    return f"{describe_mark(cells, baseline)} {describe_intervals(cells)}".strip()


def describe_intervals(cells: Iterable[Cell]) -> str:
    """Explain a cell that is an interval; empty if none is."""
    has_interval = any(cell.interval for cell in cells)
    return "The p99 is shown as its 95 % confidence interval." if has_interval else ""


def describe_mark(
    cells: Iterable[Cell], baseline: str, bounded: Collection[str] = tuple(_METRIC_NAMES)
) -> str:
    """Explain the mark, and how much it may hide in the `bounded` metrics; empty without one."""
    marked = [cell for cell in cells if cell.is_marked]
    if not marked:
        return ""
    name = words.way(baseline)
    if any(cell.hidden_cost == math.inf for cell in marked):
        return f"{MARK} marks a figure that so few blocks cannot tell from {name}."
    costs = [(cell.hidden_cost or 0, cell.metric) for cell in marked if cell.metric in bounded]
    cost, metric = max(costs, default=(0, ""))
    meaning = f"{MARK} is within noise of {name}"
    if cost <= _LARGE_COST:
        return f"{meaning}."
    factor = 1 / (1 - cost) if metric == st.THROUGHPUT else 1 + cost
    if factor >= words.BOUND_MAX:
        return f"{meaning}, but the run cannot tell how much worse {_METRIC_NAMES[metric]} is."
    return f"{meaning}, but {_METRIC_NAMES[metric]} may be up to {math.ceil(100 * cost):,} % worse."
