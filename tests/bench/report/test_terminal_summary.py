"""The terminal's summary says whose TLS it measured, splits the CPU time, and fits one screen."""

import re

import pytest

from tests.support.bench_choices import CPU_US, ECHO, GATEWAY, MESH, NGINX, OTHERS, run_of
from tests.support.bench_results import in_full
from tests.support.tree import ROOT
from ztransport_bench.record import open_run
from ztransport_bench.report import answer, budget, check_line, export, page, verbose
from ztransport_bench.report.charts import lead_chart
from ztransport_bench.report.format import screen
from ztransport_bench.report.format.screen import Part, Rank
from ztransport_bench.result import evaluate

STORED = sorted(path.parent for path in ROOT.glob("tests/compat/**/manifest.json"))
PUBLISHED = sorted(path.parent for path in ROOT.glob("bench/records/**/manifest.json"))
CONTROL = "plain-twin-1"
UVICORN = {
    "handler": {"name": "uvicorn", "loop": None},
    "commands": 2,
    "protocol": "http",
    "method": "GET /items",
    "pattern": "request",
    "via": "direct",
    "connections": 64,
    "payload_bytes": 0,
}


def with_proxy_share(run, shares):
    """Move a share of the CPU time to the proxy. The keys are a workload and a load."""
    for window in run.windows:
        if window["variant"] in (NGINX, MESH):
            total = window["cpu_us"]["broker"]
            proxy_us = total * shares.get((window["workload"], window["load"]), 0.2)
            window["cpu_us"] |= {"broker": total - proxy_us, "server_proxy": proxy_us}
    return run


def uvicorn_run(costs=None, shares=None):
    run = run_of(costs or {"plain": 100, "tls": 150, NGINX: 200}, p99_budget_s=None)
    run.manifest["scenario"] |= {"cluster": [], "custom": UVICORN}
    run.manifest["negotiated"] = {"cipher_suite": "TLS_AES_128_GCM_SHA256", "group": "X25519"}
    return with_proxy_share(run, shares or {(ECHO, "open"): 0.5, (ECHO, "closed"): 0.5})


def lines_of(run):
    return str(answer.of(evaluate(run))).splitlines()


def text_of(run):
    return " ".join(" ".join(lines_of(run)).split())


@pytest.mark.parametrize(
    "path",
    [*STORED, *(pytest.param(path, marks=pytest.mark.slow) for path in PUBLISHED)],
    ids=lambda path: f"{path.parent.name}/{path.name}",
)
def test_a_stored_summary_names_the_tls_first_and_fits_with_the_line_of_the_page(path):
    lines = lines_of(open_run(path))
    assert re.search("ztransport|grpcio|uvicorn|caddy|your target", lines[0])
    assert len(lines) + 1 <= 24
    assert max(map(len, lines)) <= 80
    assert not re.search(r"(at most|up to) [\d,]{3,} %", " ".join(lines))


@pytest.mark.parametrize(
    ("make_run", "pgo", "is_said"),
    [(run_of, "yes", True), (run_of, "no", False), (uvicorn_run, "yes", False)],
    ids=["guided", "plain", "another server"],
)
def test_the_summary_and_the_conditions_name_a_guided_build_that_was_measured(
    make_run, pgo, is_said
):
    run = make_run()
    run.manifest["environment"]["built_with"] = {"profile": "release", "pgo": pgo}
    assert ("The build is profile-guided." in text_of(run)) == is_said
    assert ("profile-guided" in answer.of(evaluate(run)).conditions) == is_said


def test_a_command_is_called_by_its_program_and_its_http_load_is_described():
    text = text_of(uvicorn_run())
    assert text.startswith(
        "What TLS costs uvicorn on this machine "
        "64 HTTP/1.1 connections send GET /items. All TLS is 1.3, with AES-128 and X25519."
    )
    assert "Use TLS in uvicorn. It adds 50 % ±2 to the CPU time, and nginx adds 100 % ±3." in text
    assert "No request failed. uvicorn and nginx shared one core" in text


def test_a_tie_at_the_rate_is_followed_by_the_figure_that_broke_it():
    run = uvicorn_run({"plain": 100, "tls": 135, NGINX: 135})
    assert "Use TLS in uvicorn or TLS at nginx: this run shows no difference" in text_of(run)
    for window in run.windows:
        if (window["variant"], window["load"]) == ("tls", "closed"):
            window["cpu_us"]["broker"] *= 1.25
    assert (
        "Use TLS at nginx. It adds 35 % ±2 to the CPU time, and TLS in uvicorn adds 35 % ±2. With "
        "64 in flight, TLS at nginx needs 20 % less server CPU time than TLS in uvicorn."
    ) in text_of(run)


@pytest.mark.parametrize(("requests", "cause"), [(9_000, "had not settled"), (0, "no warm-up")])
def test_a_server_that_may_be_cold_gets_a_warning(requests, cause):
    run = uvicorn_run()
    run.manifest["scenario"]["settling"] = {"requests": requests, "is_settled": True}
    assert "cold" not in text_of(run)
    run.manifest["scenario"]["settling"]["is_settled"] = False
    assert re.search(f"uvicorn may have been measured cold: [^.]*{cause}", text_of(run))


@pytest.mark.slow
def test_no_output_calls_a_command_a_broker_or_the_process():
    result = evaluate(uvicorn_run())
    shown = page.render(result).partition("<h2>Method</h2>")[0]
    texts = [shown, verbose.details(result), check_line.of(result), budget.advice(result, 1_000, 5)]
    for text in texts:
        assert "TLS in uvicorn" in text
        assert not re.findall("broker|in the process|ztransport's", text)
    assert {row["server"] for row in export.rows(result)} == {"uvicorn"}


@pytest.mark.parametrize(
    ("costs", "custom", "title"),
    [
        ({"plain": 100, NGINX: 200}, UVICORN, "What TLS at nginx costs uvicorn on this machine"),
        ({"plain": 100}, UVICORN, "What plaintext costs uvicorn on this machine"),
        ({"tls": 100}, {"server": "grpcio"}, "What grpcio's TLS costs on this machine"),
        ({"tls": 100}, {}, "What ztransport's TLS (rustls) costs on this machine"),
        ({NGINX: 100}, {}, "What TLS at nginx costs ztransport on this machine"),
    ],
)
def test_the_title_names_only_a_tls_that_was_measured(costs, custom, title):
    run = uvicorn_run(costs)
    run.manifest["scenario"]["custom"] = custom
    assert lines_of(run)[0] == title


def test_the_cpu_column_has_the_servers_share_and_the_proxys():
    lines = lines_of(uvicorn_run())
    groups, headings, plain, tls, nginx, *_ = lines[lines.index("") + 1 :]
    assert groups.endswith("CPU µs a request")
    assert headings.endswith("uvicorn + proxy")
    edge = headings.index(" + proxy")
    assert [row[edge - 3 :] for row in (plain, tls, nginx)] == ["100", "150", "100 + 100"]


@pytest.mark.slow
def test_the_lead_chart_splits_the_bar_of_the_cpu_time():
    summary = evaluate(uvicorn_run(shares={(ECHO, "open"): 0.25})).summary
    (panel,) = lead_chart.chart(summary).axes
    *_, server, proxy = (bar for bars in panel.containers for bar in bars)
    assert server.get_width() == pytest.approx(3 * proxy.get_width())
    assert proxy.get_x() == pytest.approx(server.get_x() + server.get_width())
    assert "150 + 50 µs" in [text.get_text() for text in panel.texts]


@pytest.mark.parametrize(("closed_share", "has_relief"), [(0.5, True), (0.25, False), (0.1, False)])
def test_only_the_closed_loop_shows_that_a_proxy_relieves_the_server(closed_share, has_relief):
    run = uvicorn_run(shares={(ECHO, "open"): 0.6, (ECHO, "closed"): closed_share})
    sentence = (
        "If uvicorn's own core is your limit, use nginx on another core: at full load, it takes "
        "33 % ±1 of the work off uvicorn."
    )
    for text in (text_of(run), in_full(evaluate(run))):
        assert (sentence in text, "another core" in text) == (has_relief, has_relief)


def test_a_proxy_that_loses_requests_is_not_said_to_relieve_the_server():
    run = uvicorn_run()
    window = next(one for one in run.windows if (one["variant"], one["load"]) == (NGINX, "closed"))
    run.windows.append(window | {"round": 1, "errors": {"ConnectionLost": 5}})
    assert "another core" not in text_of(run)


def test_a_default_run_names_the_workload_in_which_a_proxy_relieves_the_server():
    run = run_of(others=OTHERS, p99_budget_s=None)
    run.manifest["scenario"]["shown"] = [ECHO]
    text = text_of(with_proxy_share(run, {("cluster-64k", "closed"): 0.5}))
    assert "nginx on another core would relieve the server by 23 % ±1 with 64 KiB." in text


@pytest.mark.parametrize(("control_us", "has_row"), [(100, False), (103, False), (120, True)])
def test_the_control_has_a_row_only_if_it_differs_from_plaintext(control_us, has_row):
    run = run_of(CPU_US | {CONTROL: control_us}, p99_budget_s=None)
    assert ("(control)" in text_of(run)) == has_row
    assert "(control)" in in_full(evaluate(run))


@pytest.mark.parametrize(
    ("spread", "cost"),
    [(1.3, "That adds at most 5"), (3, "The run cannot tell what that adds, but nginx adds 70 %")],
)
def test_a_bound_that_says_nothing_is_not_printed(spread, cost):
    run = run_of(p99_budget_s=None)
    for window in run.windows:
        if (window["variant"], window["load"]) == (GATEWAY, "open"):
            window["cpu_us"]["broker"] *= spread ** (-1) ** window["block"]
    text = text_of(run)
    assert cost in text
    assert ("cannot tell how much worse CPU time is" in text) == (spread == 3)


@pytest.mark.parametrize(("remarks", "is_whole"), [(20, True), (21, False)])
def test_a_warning_outlasts_the_remarks_before_it(remarks, is_whole):
    parts = [Part(f"Remark {number}.", Rank.REMARK) for number in range(remarks)]
    blocks = [[Part("Title"), Part("Verdict")], parts, [Part("Warning.", Rank.WARNING)]]
    lines = screen.fitted(blocks).splitlines()
    assert len(lines) == screen.LINES_MAX
    assert lines[-1] == ("Warning." if is_whole else "Warning. The page has more.")
