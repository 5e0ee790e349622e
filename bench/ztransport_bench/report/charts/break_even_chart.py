"""The chart of the break-even: the CPU time of a request against the requests on a connection."""

from __future__ import annotations

import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from ztransport.cli._terminal import printable
from ztransport_bench.report.charts import plots, style
from ztransport_bench.report.format import cells, words
from ztransport_bench.stats import break_even
from ztransport_bench.stats import statistics as st
from ztransport_bench.stats.break_even import COUNTS, BreakEven
from ztransport_bench.stats.statistics import Scene
from ztransport_bench.stats.sweep import Sweep

CAPTIONS = {
    st.TLS: "CPU time against the requests on a connection",
    st.MTLS: "CPU time against the requests on a connection, with client certificates",
}
REMARK = (
    "The curves follow from two measurements at this rate: on kept connections, and with a full "
    "handshake for each request."
)
TICKS = (1, 2, 5, 10, 20, 50, 100)
POINTS = 100


def chart(sweep: Sweep, found: BreakEven) -> Figure:
    """Plot the server's own TLS and its rivals, and shade the counts without a winner."""
    scene = sweep.stated
    assert scene is not None  # A break-even is that of the stated rate.
    with style.applied(plots.STYLE):
        figure = Figure((plots.WIDTH_INCHES, plots.PLOT_INCHES + 0.5), layout="constrained")
        panel = figure.subplots()
        _draw_curves(panel, sweep, scene, found)
        _shade_undecided(panel, found)
        panel.set(xscale="log", xlim=(TICKS[0], TICKS[-1]), ylim=(0, None))
        panel.set_xticks(TICKS, map(str, TICKS))
        panel.minorticks_off()
        panel.set_xlabel("requests on a connection, on average", fontsize=9)
        panel.set_ylabel("CPU µs a request, with the proxy", fontsize=9)
        panel.set_title(f"at {scene.rate:,.0f} requests a second", fontsize=9)
        panel.legend(frameon=False, fontsize=9, loc="upper right")
    return figure


def _draw_curves(panel: Axes, sweep: Sweep, scene: Scene, found: BreakEven) -> None:
    counts = np.geomspace(TICKS[0], TICKS[-1], POINTS)
    colours = style.distinct_colours([found.own, *found.rivals])
    for variant, colour in colours.items():
        kept_us = cells.figure_of(scene.of(variant), st.SERVER_CPU)
        new_us = break_even.new_connection_us(sweep, scene, variant)
        if kept_us and new_us:
            costs = [break_even.cost_at(kept_us, new_us, count) for count in counts]
            label = printable(words.way(variant, sweep.tls_owner))
            dashes = "solid" if variant == found.own else "dashed"
            panel.plot(counts, costs, color=colour, linestyle=dashes, label=label)
    if plain_us := cells.figure_of(scene.of(st.PLAIN), st.SERVER_CPU):
        label = "plaintext, kept connections"
        panel.axhline(plain_us, color=style.GREY, linestyle="dotted", label=label)


def _shade_undecided(panel: Axes, found: BreakEven) -> None:
    undecided = [count for count, winner in zip(COUNTS, found.winners, strict=True) if not winner]
    if undecided and undecided[0] < TICKS[-1]:
        start = undecided[0] - 0.5
        end = undecided[-1] + 0.5
        panel.axvspan(start, end, color=plots.GRID, linewidth=0, label="the run cannot tell")
