"""The chart of a run with `--before`: each figure's change, with its interval."""

from __future__ import annotations

from collections.abc import Sequence

from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.ticker import FuncFormatter

from ztransport_bench.changes.pairs import Pair
from ztransport_bench.changes.run_changes import Change
from ztransport_bench.report import before_after
from ztransport_bench.report.charts import plots, style
from ztransport_bench.report.format import words
from ztransport_bench.stats import intervals
from ztransport_bench.stats import statistics as st

CAPTION = "Change from the earlier code"
ROW_INCHES = 0.62
BAR_HEIGHT = 0.3
LABEL_OFFSET = 0.2


def chart(pair: Pair) -> Figure | None:
    """Plot the changes that the verdict rests on; None if there are none.

    The p99 is left to the table, since one stall in it would flatten the other bars.
    """
    bars = []
    for change, (name, before, now, text) in zip(
        pair.changes, before_after.table(pair).rows, strict=True
    ):
        if change.metric != st.P99:
            bars.append((change, f"{name}\n{before} to {now}: {text}"))
    if not bars:
        return None
    with style.applied(plots.STYLE):
        figure = Figure((plots.WIDTH_INCHES, 0.6 + ROW_INCHES * len(bars)), layout="constrained")
        panel = figure.subplots()
        for place, (change, label) in enumerate(bars):
            _draw_change(panel, place, change, label)
        _limit_axis(panel, [change for change, _ in bars])
        panel.set(yticks=[], ylim=(len(bars) - 0.7, -0.75))
        panel.spines["left"].set_visible(False)
        panel.locator_params(axis="x", nbins=5)
        panel.xaxis.set_major_formatter(FuncFormatter(lambda share, _: _format_tick(share)))
        panel.set_xlabel("now against before, with 95 % intervals", fontsize=9)
    return figure


def _draw_change(panel: Axes, place: int, change: Change, label: str) -> None:
    """Draw a bar with its interval and label. It is pale if the interval is very wide."""
    ratio = change.ratio
    is_wide = intervals.is_noise(ratio, intervals.finding(ratio))
    colour = style.setup_colour(change.variant)
    panel.barh(place, ratio.median - 1, BAR_HEIGHT, color=colour, alpha=0.4 if is_wide else None)
    if ratio.generations > 1:
        panel.plot([ratio.low - 1, ratio.high - 1], [place, place], color=plots.INK)
    panel.vlines(0, place - LABEL_OFFSET, place + LABEL_OFFSET, plots.INK, linewidth=1)
    edges = panel.get_yaxis_transform()
    panel.text(0, place - LABEL_OFFSET, label, transform=edges, va="bottom", fontsize=9)


def _limit_axis(panel: Axes, changes: Sequence[Change]) -> None:
    low, high = panel.get_xlim()
    # A huge interval must not flatten the bars, so it is cut off. Its label still states its end.
    largest_ratio = max(1, *(change.ratio.median for change in changes))
    high = min(high, words.RANGE_FACTOR * largest_ratio - 1)
    low = max(low, -1)
    # A change that counts as a tie must not fill the axis.
    panel.set_xlim(min(low, -intervals.TIE_SHARE), max(high, intervals.TIE_SHARE))


def _format_tick(share: float) -> str:
    percent = round(100 * share, 6)
    return f"{percent:+,g} %" if percent else "0"
