"""A run's HTML page and figures: complete, self-contained and deterministic."""

from __future__ import annotations

import html
import re
import shutil
from collections import Counter
from html.parser import HTMLParser
from pathlib import Path

import pytest
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from playwright.sync_api import sync_playwright

from tests.support import bench_choices
from tests.support.bench_results import result_of
from tests.support.bench_runs import WORKLOADS, manifest, window, write_run
from ztransport_bench.host.processes import BenchError
from ztransport_bench.record import Run, open_run
from ztransport_bench.report import answer, page
from ztransport_bench.report.charts import plots
from ztransport_bench.report.tables import variant_tables
from ztransport_bench.result import Result, evaluate
from ztransport_bench.stats import statistics
from ztransport_bench.stats.statistics import Summary
from ztransport_bench.stats.sweep import main_sweep

BLOCKS = 6
CHROMIUM = shutil.which("chromium") or shutil.which("chromium-browser")
LOOK = """() => {
    document.querySelectorAll("details").forEach(one => one.open = true);
    const charts = [...document.querySelectorAll("svg")].filter(one => one.checkVisibility());
    const labels = charts.flatMap(one => [...one.querySelectorAll("text")]);
    const ink = getComputedStyle(labels[0]);
    return {
        width: document.documentElement.scrollWidth,
        figures: Math.min(...[charts[0], document.querySelector("table")]
            .map(one => one.getBoundingClientRect().top)),
        leading: charts.filter(one => one.closest(".lead")).length,
        cut: [...document.querySelectorAll(".table")]
            .filter(one => one.scrollWidth > one.clientWidth).length,
        recommendation: document.querySelector(".recommendation").getBoundingClientRect().top,
        label_px: Math.min(...labels.map(one => parseFloat(getComputedStyle(one).fontSize)
            * Math.hypot(one.getScreenCTM().a, one.getScreenCTM().b))),
        paper: getComputedStyle(document.body).backgroundColor,
        ink: ink.fill.replace("currentcolor", ink.color),
    };
}"""


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> Run:
    folder = tmp_path_factory.mktemp("runs")
    return open_run(write_run(folder / "run", blocks=BLOCKS, samples=200, workloads=WORKLOADS[1:]))


@pytest.fixture(scope="module")
def summary(run: Run) -> Summary:
    return statistics.summarise(run)


@pytest.fixture(scope="module")
def text(run: Run, summary: Summary) -> str:
    return page.render(Result(run, summary))


@pytest.fixture(scope="module")
def cluster_text() -> str:
    run = bench_choices.run_of(p99_budget_s=None)
    return page.render(evaluate(run))


class Reader(HTMLParser):
    """Collects a page's elements, ids, referenced URLs and visible text."""

    def __init__(self, text: str) -> None:
        super().__init__()
        self.tags = Counter[str]()
        self.ids = Counter[str]()
        self.links: list[str] = []
        self.open: list[str] = []
        self.text: list[str] = []
        self.feed(text)

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.tags[tag] += 1
        self.open.append(tag)
        for name, value in attrs:
            if name == "id":
                self.ids[value or ""] += 1
            elif name in ("src", "href", "xlink:href", "action", "data"):
                self.links.append(value or "")

    def handle_data(self, data: str) -> None:
        if self.open and self.open[-1] != "style":
            self.text.append(data)


def test_the_page_needs_neither_script_nor_network(text: str) -> None:
    found = Reader(text)
    assert not found.tags.keys() & {"script", "link", "img", "iframe", "object", "base"}
    assert all(link.startswith("#") for link in found.links), found.links
    assert not re.findall(r"url\((?!#)", text)
    assert set(re.findall(r'(\S+)="https?:', text)) <= {"xmlns", "xmlns:xlink"}
    assert not re.search(r"\son\w+=", text)


@pytest.mark.parametrize("fixture", ["text", "cluster_text"])
def test_element_ids_are_unique_and_every_reference_resolves(request, fixture) -> None:
    text = request.getfixturevalue(fixture)
    found = Reader(text)
    assert found.ids.most_common(1)[0][1] == 1
    used = {link[1:] for link in found.links} | set(re.findall(r"url\(#([^)]+)\)", text))
    assert used
    assert used <= found.ids.keys()


def test_the_page_has_its_charts_and_every_cell_of_the_verbose_tables(
    text: str, summary: Summary
) -> None:
    found = Reader(text)
    assert found.tags["svg"] == 5  # The leading chart has two layouts.
    cells = set(re.findall(r"<td[^>]*>(.*?)</td>", text))
    for scene in summary.scenes:
        for grid in (variant_tables.costs(scene), variant_tables.parts(scene)):
            assert {cell for row in grid.rows for cell in row} <= cells


def test_the_page_states_the_command_machine_and_tls_versions(text: str) -> None:
    shown = "".join(Reader(text).text)
    assert "ztransport bench run --profile quick --seed 7" in shown
    assert "a <test> processor" in shown
    assert "governor" in shown
    assert "unavailable" in shown
    assert "TLS_AES_128_GCM_SHA256" in shown
    assert "OpenSSL 3.0" in shown


@pytest.mark.parametrize(
    ("command", "shown"),
    [
        ("ztransport bench run", "ztransport bench run --seed 7"),
        ("ztransport bench run --seed 7", "ztransport bench run --seed 7"),
        (
            "ztransport bench run --directory a --label 'b c' --directory=d",
            "ztransport bench run --label 'b c' --seed 7",
        ),
        ("pytest bench --benchmark=quick", "pytest bench --benchmark=quick"),
    ],
)
def test_the_command_shown_for_reproducing_a_run_includes_its_seed(
    command: str, shown: str
) -> None:
    begun = Run(Path("begun"), manifest() | {"command": command}, [])
    assert f"<pre>{shown}</pre>" in html.unescape(page.render(evaluate(begun)))


def test_the_same_run_gives_the_same_page(run: Run, summary: Summary, text: str) -> None:
    assert page.render(Result(run, summary)) == text


def test_record_damage_and_invalid_measurements_appear_as_html_escaped_notes(run: Run) -> None:
    windows = [*run.windows, window("tls", 6, count=0, reasons=["proxy died: nginx"])]
    changed = Run(run.path, {**run.manifest, "complete": False}, windows, "line 9 is cut off; <x>")
    text = page.render(evaluate(changed))
    caveats = re.findall(r'<p class="note">(.*?)</p>', text)
    assert caveats[0] == "line 9 is cut off; &lt;x&gt;"
    assert "not finished" in caveats[1]
    assert any("invalid, TLS in the process: proxy died (1)" in line for line in caveats)


@pytest.mark.parametrize("windows", [[], [window("plain", 0)], [window("tls", 0, load="closed")]])
def test_a_page_renders_for_a_run_with_at_most_one_window(windows: list[dict[str, object]]) -> None:
    begun = Run(Path("begun"), manifest(), windows)
    text = page.render(evaluate(begun))
    assert "<p>This run does not compare encryption with plaintext.</p>" in text


def test_failing_to_write_the_page_gives_a_one_line_error(run: Run, summary: Summary) -> None:
    nowhere = Run(run.path / "nowhere", run.manifest, run.windows)
    pattern = (
        r"^[^\n]*page.html: No such file[^\n]*; the record is whole: [^\n]*bench report [^\n]*$"
    )
    with pytest.raises(BenchError, match=pattern):
        page.build(Result(nowhere, summary))


def panel_of(figure: Figure) -> Axes:
    return figure.axes[0]


def test_the_page_has_the_recommendation_then_the_table_then_the_charts(text, summary):
    body = text[text.index("<body>") :]
    first = re.search(r"</figure>\s*<p[^>]*>(.*?)</p>", body)[1]
    assert html.unescape(first) == answer.of(result_of(summary)).recommendation
    captions = re.findall(r"<figcaption>(\w+)", body[body.index("<table") :])
    assert captions == ["Cost", "Throughput", "Latency"]


def test_a_clusters_page_leads_with_the_chart_which_replaces_the_paths(cluster_text):
    parts = ('<figure class="lead">', '<p class="recommendation">', "<table", "<figcaption>")
    places = [cluster_text.index(part) for part in parts]
    assert places == sorted(places)
    assert "What is compared" not in cluster_text
    without_chart = page.render(evaluate(bench_choices.run_of(rates=())))
    assert '<b>proxy</b><span class="plain">plaintext</span><b>gateway</b>' in without_chart


def test_a_group_is_a_heading_in_the_table_and_its_variants_are_indented(cluster_text):
    assert (
        '<tr class="group"><th colspan="5">Every hop encrypted</th></tr>\n'
        '<tr class="member"><td data-name="">TLS in ztransport</td>'
    ) in cluster_text


def test_the_first_chart_shows_the_paired_interval_of_each_workload_and_main_variant(tmp_path):
    summary = statistics.summarise(open_run(write_run(tmp_path / "run", blocks=BLOCKS)))
    lines = panel_of(plots.overview(summary)).lines
    assert {tuple(one.get_xdata()) for one in lines} - {(1, 1)} == {
        (one.ratio.low, one.ratio.high)
        for scene in summary.scenes
        for name in ("tls", "mtls", "proxy-tls:haproxy")
        if (one := scene.between(name, "plain", statistics.THROUGHPUT))
    }


def test_a_percentile_is_drawn_with_its_interval_or_not_at_all(run, summary):
    sweep = main_sweep(summary)
    bars = panel_of(plots.percentiles(sweep)).collections[0].get_segments()
    plain = sweep.stated.of("plain")
    wanted = [(one.low, one.high) for one in (plain.p50_us, plain.p90_us, plain.p99_us)]
    assert [tuple(bar[:, 1]) for bar in bars] == wanted
    short = Run(run.path, run.manifest, [one for one in run.windows if one["block"] < 2])
    assert "<figcaption>Latency" not in page.render(evaluate(short))


def test_a_longer_bar_means_more_throughput():
    panel = panel_of(plots.overview(bench_choices.summary_of()))
    assert {bar.get_x() for bar in panel.patches} == {0}
    shares = [100 / us for us in (125, 125, 280, 110, 170)]
    assert [bar.get_width() for bar in panel.patches] == pytest.approx(shares, rel=0.01)


def test_only_a_percentile_within_noise_of_plaintext_is_hollow():
    def slowest_ns(name, block):
        return 9 * 10**6 if name == "tls" else 10**6 * (1 + (block + (name == "mtls")) % 2)

    windows = [
        window(name, block, latencies_ns=[ns] * 980 + [slowest_ns(name, block)] * 20)
        for name, ns in {"plain": 10**5, "tls": 2 * 10**5, "mtls": 3 * 10**5}.items()
        for block in range(BLOCKS)
    ]
    summary = statistics.summarise(Run(Path("made"), manifest(), windows))
    panel = panel_of(plots.percentiles(main_sweep(summary)))
    ((x, us),) = (point for hollow in panel.collections[3:] for point in hollow.get_offsets())
    assert (round(x), us < 3_000) == (2, True)
    assert "within noise of plaintext" in panel.get_xlabel()


def test_one_outlier_does_not_flatten_the_latency_chart():
    slowest = {"plain": 200_000, "tls": 300_000, "mtls": 400_000_000}
    windows = [
        window(name, block, latencies_ns=[10**5] * 980 + [ns] * 20)
        for name, ns in slowest.items()
        for block in range(BLOCKS)
    ]
    summary = statistics.summarise(Run(Path("made"), manifest(), windows))
    panel = panel_of(plots.percentiles(main_sweep(summary)))
    assert panel.get_ylim()[1] < 5_000
    assert "mutual TLS in the process reaches 400 ms" in panel.get_title("left")


def test_a_label_and_a_title_are_escaped_and_never_parsed_as_markup(run):
    odd = "$SYS/# and $share/# <script>alert(1)</script>"
    scenario = {**run.manifest["scenario"], "titles": {WORKLOADS[1]: odd}}
    named = Run(run.path, {**run.manifest, "label": odd, "scenario": scenario}, run.windows)
    summary = statistics.summarise(named)
    found = Reader(page.render(Result(named, summary)))
    assert "script" not in found.tags
    assert f"{odd}: What ztransport's TLS (rustls) costs on this machine" in found.text
    assert f"{odd}. The server only echoes." in found.text


@pytest.mark.sample("390-dark")
@pytest.mark.skipif(CHROMIUM is None, reason="no chromium on PATH")
@pytest.mark.parametrize(("width", "scheme"), [(390, "light"), (390, "dark"), (820, "light")])
def test_the_page_is_legible_and_no_table_is_cut_off(text, cluster_text, width, scheme):
    # Chromium asks for updates despite its flags against that, so it gets no way out.
    flags = ["--no-proxy-server", "--host-resolver-rules=MAP * ~NOTFOUND"]
    with (
        sync_playwright() as driver,
        driver.chromium.launch(executable_path=CHROMIUM, args=flags) as browser,
    ):
        tab = browser.new_page(viewport={"width": width, "height": 844}, color_scheme=scheme)
        looks = []
        for content in (text, cluster_text):
            tab.set_content(content)
            looks.append(tab.evaluate(LOOK))
    assert [seen["leading"] for seen in looks] == [1, 1]
    for seen in looks:
        assert_legible(seen, width, scheme)


def assert_legible(seen, width, scheme):
    assert seen["width"] <= width
    assert seen["cut"] == 0
    assert max(seen["recommendation"], seen["figures"]) <= 844
    assert seen["label_px"] >= 9
    paper, ink = (int(re.search(r"\d+", seen[name])[0]) for name in ("paper", "ink"))
    assert (paper < 64 and ink > 192) if scheme == "dark" else (paper > 192 and ink < 64)
