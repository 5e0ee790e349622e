"""`charts` returns the page's charts, which neither take nor change the user's style."""

import html
import re

import matplotlib as mpl
import matplotlib.style
import pytest
from matplotlib.text import Text

from tests.support.bench_choices import CPU_US, MESH, NGINX, RATE, run_of, summary_of
from tests.support.bench_runs import WORKLOADS, swept, window
from ztransport_bench import charts, load
from ztransport_bench.record import RunDirectory
from ztransport_bench.report.charts import drawings, lead_chart
from ztransport_bench.report.page import render
from ztransport_bench.result import evaluate

pytestmark = pytest.mark.slow
COSTS = {"plain": 4.0, "tls": 5.0}
THEME = ["seaborn-v0_8-poster", "dark_background", {"text.usetex": True, "savefig.bbox": "tight"}]


def test_the_figures_are_those_of_the_page_even_if_captions_repeat(tmp_path):
    path = swept(tmp_path / "run", COSTS, rates=[20_000])
    second = {"count": 9, "p50_us": 1, "p99_us": 2, "slowest_us": 3, "memory_bytes": None}
    sustained = window("tls", 5, workload=WORKLOADS[1], latencies_ns=[1_000])
    sustained |= {"rate_asked": 20_000, "unbroken": True, "per_second": [second] * 2}
    for _ in range(2):
        RunDirectory.resume(path).append(sustained)
    runs = load(path)
    runs.run.manifest["scenario"]["grpc"] = [WORKLOADS[1]]
    labels = re.findall('<svg role="img" aria-label="(.*?)"', render(runs._result))
    assert "CPU time of a call" in labels
    assert [caption.removesuffix(" (2)") for caption in charts(runs)] == [
        *map(html.unescape, labels[1:])  # The page has the leading chart in two layouts.
    ]


def test_a_users_style_neither_reaches_the_charts_nor_changes(tmp_path):
    runs = load(swept(tmp_path / "run", COSTS, rates=[20_000]))
    usual = render(runs._result)
    with mpl.style.context(THEME):
        settings = dict.copy(mpl.rcParams)
        assert render(runs._result) == usual
        figure = charts(runs)["Throughput"]
        assert dict.copy(mpl.rcParams) == settings
        figure.set_size_inches(8, 4)
        figure.savefig(tmp_path / "slide.pdf")
        assert {label.get_fontsize() for label in figure.axes[0].get_xticklabels()} == {10}
    assert (tmp_path / "slide.pdf").read_bytes().startswith(b"%PDF")


def texts_of(figure):
    return "|".join(text.get_text() for text in figure.axes[0].texts)


def bars_of(figure):
    return [bar.get_width() for bars in figure.axes[0].containers for bar in bars]


def test_the_leading_chart_has_the_summarys_rows_with_their_paths_and_without_the_control():
    summary = summary_of(CPU_US | {"plain-twin-1": 100})
    for figure in (lead_chart.chart(summary), lead_chart.narrow_chart(summary)):
        assert (
            "|plaintext|client|gateway|broker|10,000|1.00 ms|100 µs"
            "|Every hop encrypted"
            "|TLS in ztransport|client|gateway|broker|8,000|1.00 ms ~|125 µs"
            "|nginx mesh|client|nginx|gateway|nginx|nginx|broker|3,570|1.00 ms ~|280 µs"
            "|First hop only"
            "|TLS in the gateway|client|gateway|broker|9,090|1.00 ms ~|110 µs"
            "|TLS at nginx|client|nginx|gateway|broker|5,880|1.00 ms ~|170 µs"
            "|plaintext|TLS|mutual TLS|~ is within noise of plaintext."
        ) in texts_of(figure)
        throughputs = bars_of(figure)[::3]
        shares = [length / throughputs[0] for length in throughputs]
        assert shares == pytest.approx([100 / us for us in (100, 125, 280, 110, 170)], rel=0.01)


@pytest.mark.parametrize(
    ("variant", "links"),
    [
        ("tls", "=="),
        ("gateway-tls", "=."),
        (NGINX, "=.."),
        (MESH, "=..--."),
        ("proxy-mtls:relay", ".--.."),
    ],
)
def test_a_path_draws_each_link_by_its_security_from_left_to_right(variant, links):
    lines = lead_chart.chart(summary_of({"plain": 100, variant: 150})).axes[0].lines
    # Plaintext is dotted, TLS is one thick line, and mutual TLS is two. The others are rules.
    symbols = {1: ".", 3: "=", 2: "-"}
    drawn = [line for line in lines if line.get_linewidth() in symbols]
    path = drawn[2 : 2 + len(links)]
    assert "".join(symbols[line.get_linewidth()] for line in path) == links
    assert all(start < end for start, end in (line.get_xdata() for line in path))


def test_a_figure_that_beats_plaintext_by_chance_has_the_mark():
    figure = lead_chart.chart(summary_of({"plain": 100, "tls": 99.8}))
    assert "|TLS in the process|client|gateway|broker|10,000 ~|1.00 ms ~|100 µs ~|" in texts_of(
        figure
    )
    assert len(bars_of(figure)) == 6


def test_a_saturated_variant_has_that_word_and_no_bar():
    figure = lead_chart.chart(summary_of({"plain": 100, NGINX: 1_000}))
    assert "|broker|1,000|saturated|saturated|" in texts_of(figure)
    assert len(bars_of(figure)) == 4


def test_only_a_run_that_compares_variants_at_one_rate_has_the_leading_chart():
    assert lead_chart.chart(summary_of(rates=(RATE, 2 * RATE))) is None
    assert lead_chart.chart(summary_of(rates=())) is None
    assert lead_chart.chart(summary_of({"plain": 100, "plain-twin-1": 100})) is None


def test_a_single_brokers_page_opens_with_the_leading_chart(tmp_path):
    runs = load(swept(tmp_path / "run", COSTS | {NGINX: 10.0}, rates=[20_000]))
    texts = texts_of(lead_chart.chart(runs.summary()))
    assert "|TLS in the process|client|broker|" in texts
    assert "|TLS at nginx|client|nginx|broker|" in texts
    text = render(runs._result)
    assert text.index('<figure class="lead">') < text.index('<p class="recommendation">')


def test_the_chart_of_throughput_wraps_a_long_title_above_its_bars():
    title = "calls of producers_and_workers:client, served by logbroker:setup under asyncio"
    run = run_of()
    run.manifest["scenario"]["titles"] = {"cluster-echo": title}
    (panel,) = drawings.by_caption(evaluate(run))["Throughput"].axes
    heading = panel.texts[:3]
    assert " ".join(text.get_text() for text in heading).startswith(f"{title}, 64 in flight plain")
    first_bar = panel.containers[0][0].get_window_extent()
    assert heading[-1].get_window_extent().y0 > first_bar.y1 + 2


def test_the_leading_chart_comes_before_the_released_ones_and_is_transparent():
    run = run_of()
    figures = drawings.by_caption(evaluate(run))
    assert [*figures][:3] == [lead_chart.CAPTION, "Cost at the stated rate", "Throughput"]
    assert figures[lead_chart.CAPTION].get_facecolor()[3] == 0


def test_a_certain_cost_has_no_label_that_reaches_zero():
    run = run_of()
    for one in run.windows:
        if one["variant"] == MESH and one["rate_asked"]:
            one["cpu_us"]["broker"] = (110, 120, 160, 160, 800, 850)[one["block"]]
    figures = drawings.by_caption(evaluate(run)).values()
    labels = [text.get_text() for figure in figures for text in figure.findobj(Text)]
    assert any(re.fullmatch(r"\+[\d.]+ to \+[\d,]+", label) for label in labels)
    for value, reach in re.findall(r"\+([1-9][\d.]*) ±([\d.]+)", " ".join(labels)):
        assert float(reach) < float(value)
