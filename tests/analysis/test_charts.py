"""`charts` returns the page's charts, which neither take nor change the user's style."""

import html
import re

import matplotlib as mpl
import matplotlib.style
import pytest

from tests.support.bench_runs import WORKLOADS, swept, window
from ztransport_bench import charts, load
from ztransport_bench.analysis.record import RunDirectory
from ztransport_bench.report.page import render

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
    labels = re.findall('<svg role="img" aria-label="(.*?)"', render(runs.run, runs.summary()))
    assert "CPU time of a call" in labels
    assert [caption.removesuffix(" (2)") for caption in charts(runs)] == [
        *map(html.unescape, labels)
    ]


def test_a_users_style_neither_reaches_the_charts_nor_changes(tmp_path):
    runs = load(swept(tmp_path / "run", COSTS, rates=[20_000]))
    usual = render(runs.run, runs.summary())
    with mpl.style.context(THEME):
        settings = dict.copy(mpl.rcParams)
        assert render(runs.run, runs.summary()) == usual
        figure = charts(runs)["Throughput"]
        assert dict.copy(mpl.rcParams) == settings
        figure.set_size_inches(8, 4)
        figure.savefig(tmp_path / "slide.pdf")
        assert {label.get_fontsize() for label in figure.axes[0].get_xticklabels()} == {10}
    assert (tmp_path / "slide.pdf").read_bytes().startswith(b"%PDF")
