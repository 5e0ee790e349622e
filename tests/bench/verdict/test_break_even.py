"""The verdict on an HTTP server says from how many requests on a connection its own TLS wins."""

import pytest

from tests.support.bench_http import KEPT_US, NGINX, RATE, run_of, text_of, with_new_connections
from tests.support.bench_results import in_full
from ztransport_bench.record import Run
from ztransport_bench.report import answer, export, json_document
from ztransport_bench.report.charts import break_even_chart, drawings
from ztransport_bench.result import evaluate

PAIR = "proxy-mtls:nginx"
HAPROXY = "proxy-tls:haproxy"
NEW_US = {"tls": 3_200, NGINX: 2_100}
"""Own TLS saves 200 µs on each request, and loses 1,300 on each connection: even at 6.5."""
LOST = {"errors": {"ConnectFailed": 2}, "valid": False, "reasons": ["errors: ConnectFailed 2"]}


def made(new_us=NEW_US, kept_us=KEPT_US, noise=0.02, **options):
    return with_new_connections(run_of(kept_us, noise=noise, **options), new_us, noise=noise)


def found_in(run):
    return json_document.of(evaluate(run))["break_even"]


def test_a_planted_crossing_is_found_between_the_last_and_the_first_clear_count():
    found = found_in(made())
    assert (found["new"], found["kept"], found["requests"]) == (NGINX, "tls", 7)
    assert 4 <= found["low"] < found["requests"] <= found["high"] <= 9


@pytest.mark.slow
def test_the_summary_the_page_the_rows_and_the_chart_give_one_answer():
    run = made()
    result = evaluate(run)
    found = found_in(run)
    for text in (text_of(run), in_full(result)):
        assert (
            f"Use TLS in uvicorn if a connection carries at least {found['high']} requests on "
            f"average. Use TLS at nginx for up to {found['low']} requests. Between those, the run "
            "cannot tell. On kept connections, TLS in uvicorn adds"
        ) in text
        assert "Use TLS in uvicorn." not in text
    rows = {row["variant"]: row for row in export.rows(result) if row["load"] == "open"}
    for variant, new_us in NEW_US.items():
        assert rows[variant]["new_connection_cpu_us"] == pytest.approx(new_us, rel=0.03)
        for key in ("new", "kept", "requests", "low", "high"):
            assert rows[variant][f"break_even_{key}"] == found[key]
    assert rows["plain"]["break_even_kept"] is None
    drawing = next(drawings.main_drawings(result))
    assert drawing.caption == break_even_chart.CAPTIONS["tls"]
    own_curve = drawing.figure.axes[0].lines[0].get_ydata()
    assert own_curve[0] == rows["tls"]["new_connection_cpu_us"]
    (shade,) = drawing.figure.axes[0].patches
    assert found["low"] < shade.get_x() < shade.get_x() + shade.get_width() < found["high"]


@pytest.mark.parametrize(
    ("kept_us", "new_us", "sentence"),
    [
        (900, 1_500, "Use TLS in uvicorn, however many requests a connection carries. On kept"),
        (3_000, 3_000, "Use TLS at nginx, however many requests a connection carries. On kept"),
        (900, 2_100, "requests on average. With fewer requests, the run cannot tell."),
        (1_300, 1_000, "Use TLS at nginx if a connection carries at least"),
        (1_100, 3_200, "server CPU time. Use TLS at nginx if a connection carries up to"),
        (1_100, 2_100, "The run finds no winner with kept connections, or with new ones."),
    ],
)
def test_each_outcome_has_its_sentence(kept_us, new_us, sentence):
    run = made(NEW_US | {"tls": new_us}, KEPT_US | {"tls": kept_us}, noise=0.002)
    assert sentence in text_of(run)


@pytest.mark.slow
def test_identical_servers_get_a_winner_no_more_often_than_two_tests_at_5_percent_allow():
    same = {"tls": 1_000, NGINX: 1_000}
    winners = 0
    for seed in range(20):
        run = run_of(same, rates=[RATE], noise=0.1, seed=seed)
        run = with_new_connections(run, dict.fromkeys(same, 3_000), noise=0.1, seed=100 + seed)
        winners += any(evaluate(run).main.evidence.break_evens["tls"].winners)
    assert winners <= 3


def test_own_tls_must_beat_every_proxy():
    found = found_in(made(NEW_US | {HAPROXY: 1_500}, KEPT_US | {HAPROXY: 1_000}))
    assert (found["new"], found["kept"]) == (HAPROXY, "tls")
    assert 15 <= found["requests"] <= 23  # 1,800 µs against 100


def test_mutual_tls_is_compared_with_the_pair_within_the_summarys_lines():
    kept_us = KEPT_US | {"plain-twin-1": 700, "mtls": 980, PAIR: 1_200}
    run = made(NEW_US | {"mtls": 3_600, PAIR: 5_000}, kept_us)
    assert found_in(run)["mutual"] == dict.fromkeys(("requests", "low", "high")) | {
        "new": "mtls",
        "kept": "mtls",
    }
    assert "With client certificates, use mutual TLS in uvicorn, however many" in text_of(run)
    lines = str(answer.of(evaluate(run))).splitlines()
    assert len(lines) < 24
    assert max(map(len, lines)) <= 80


def test_a_failure_on_new_connections_costs_only_the_break_even():
    run = made()
    windows = [
        line | LOST if (line["load"], line["variant"]) == ("connect", "tls") else line
        for line in run.windows
    ]
    run = Run(run.path, run.manifest, windows)
    result = evaluate(run)
    assert (result.main.recommended, result.check.result) == (("tls",), "passed")
    assert found_in(run) is None
    assert "Requests on new connections failed with TLS in uvicorn" in text_of(run)
    assert "No request failed" not in text_of(run)


def test_a_variant_that_failed_at_the_rate_is_not_advised_for_any_count():
    run = made(change=lambda line: LOST if (line["variant"], line["block"]) == (NGINX, 0) else None)
    assert found_in(run) is None
    assert "Use TLS in uvicorn." in text_of(run)


def test_a_verdict_without_enough_blocks_for_a_break_even_holds_only_for_kept_connections():
    run = made()
    windows = [line for line in run.windows if line["load"] != "connect" or line["block"] < 3]
    assert "On kept connections, use TLS in uvicorn." in text_of(
        Run(run.path, run.manifest, windows)
    )


def test_a_server_that_compiles_loses_only_where_warmer_handshakes_would_too():
    run = made(NEW_US | {"tls": 9_000})
    usual = found_in(run)
    run.manifest["scenario"]["warm_ups"] = {"tls": {"requests": 30_000, "is_settled": True}}
    compiling = found_in(run)
    assert (compiling["new"], compiling["high"]) == (NGINX, usual["high"])
    assert compiling["low"] <= 15 < 25 <= usual["low"]  # 3,050 or 7,100 µs against 200
    run.manifest["scenario"]["warm_ups"]["tls"]["is_settled"] = False
    assert found_in(run) is None


def test_each_rate_is_compared_with_the_new_connections_of_its_own_rate():
    other_rates = with_new_connections(made(), {"tls": 100, NGINX: 9_000}, rate=2 * RATE)
    other_rates = with_new_connections(other_rates, {"tls": 100, NGINX: 9_000}, rate=RATE / 2)
    assert found_in(other_rates) == found_in(made())


def test_several_sizes_get_a_break_even_each_and_json_has_what_holds_for_all():
    small = made()
    large = made(kept_us=KEPT_US | {"tls": 1_000})
    windows = [line | {"workload": "custom-1"} for line in small.windows]
    windows += [line | {"workload": "custom-2"} for line in large.windows]
    scenario = small.manifest["scenario"]
    sizes = {f"custom-{size}": scenario["custom"] | {"payload_bytes": size} for size in (1, 2)}
    scenario = scenario | {"workloads": list(sizes), "sizes": sizes}
    run = Run(small.path, small.manifest | {"scenario": scenario}, windows)
    found = found_in(run)
    assert (found["low"], found["high"]) == (found_in(small)["low"], found_in(large)["high"])
    assert text_of(run).count("Use TLS in uvicorn if a connection carries at least") == 2


def test_a_record_without_new_connections_has_no_break_even():
    assert found_in(run_of()) is None
