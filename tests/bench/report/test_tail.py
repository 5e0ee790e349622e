"""A summary compares the p99 at high priority and else the p90, and it has the servers' memory."""

import html
import re
from dataclasses import replace

import pytest

from tests.support.bench_choices import CPU_US, ECHO, GATEWAY, MESH, NGINX, RATE, run_of, without
from tests.support.bench_results import compared, in_full
from tests.support.bench_runs import encoded
from ztransport_bench.report import answer, budget, export, json_document, page, verbose
from ztransport_bench.result import evaluate

P99_US = {"plain": 400, "plain-twin-1": 400, GATEWAY: 400, "tls": 480, NGINX: 600, MESH: 1_000}
COSTS = {name: CPU_US.get(name, 100) for name in P99_US}
LEFT_OUT = "this p99 leaves out the delays of other programs"
STOLEN = {"valid": False, "reasons": ["steal: the host took 30 % of the cores"]}


def latencies(p99_us):
    """The slowest 2 % take `p99_us`, and all others half of that."""
    times = encoded([round(500 * p99_us)] * 196 + [round(1_000 * p99_us)] * 4)
    return {"response": times, "service": times, "send_delay": encoded([])}


def run_at(*, is_high, slowness=1, costs=COSTS, budget_s=None):
    run = run_of(costs, p99_budget_s=budget_s, begun_at=str((is_high, slowness)))
    for window in run.windows:
        if window["rate_asked"]:
            name = window["variant"]
            window["histograms"] = latencies(slowness * P99_US[name])
            window["high_priority"] = is_high
            window["server_memory_bytes"] = (COSTS[name] + (window["block"] == 0) * 500) << 20
    return run


def table_of(run):
    """Return the summary's cells by row and heading."""
    headers, rows = answer.of(evaluate(run)).sections[0].grid
    return {name.strip(): dict(zip(headers[1:], cells, strict=True)) for name, *cells in rows}


def text_of(run):
    return in_full(evaluate(run))


def test_at_high_priority_the_p99_is_one_figure_that_is_compared():
    run = run_at(is_high=True)
    table = table_of(run)
    assert [table[name]["p99"] for name in ("plaintext", "nginx mesh", "TLS in the gateway")] == [
        "400 µs",
        "1,000 µs",
        "400 µs ~",
    ]
    assert "p90" not in table["plaintext"]
    assert "TLS in ztransport adds 20 % ±1 to the p99, and the mesh adds 150 % ±1." in text_of(run)


@pytest.mark.parametrize("is_high", [False, True])
def test_every_report_says_if_the_priority_was_high(is_high):
    result = evaluate(run_at(is_high=is_high))
    for text in (in_full(result), verbose.details(result), budget.advice(result, RATE, 10)):
        assert (LEFT_OUT in " ".join(text.split())) == is_high
    assert ("at high priority" in " ".join(str(answer.of(result)).split())) == is_high


def test_at_normal_priority_the_p90_is_compared_and_the_p99_is_not_shown():
    text = text_of(run_at(is_high=False))
    assert "TLS in ztransport adds 20 % ±1 to the p90, and the mesh adds 150 % ±1." in text
    assert "p99" not in text


def test_too_few_messages_for_a_p99_give_a_p90_at_high_priority_too():
    run = run_at(is_high=True)
    run.windows[:] = [window for window in run.windows if window["block"] < 4]
    assert "p99" not in text_of(run)
    assert "this p90 leaves out the delays" in text_of(run)


@pytest.mark.parametrize("custom", [{"handler": {"name": "shop:handle"}}, None])
def test_with_a_users_code_or_a_budget_the_interval_of_the_p99_shows_a_pause(custom):
    run = run_at(is_high=False, budget_s=None if custom else 1)
    run.manifest["scenario"]["custom"] = custom
    paused = encoded([240_000] * 196 + [20 * 10**6] * 4)
    for window in run.windows:
        if window["rate_asked"] and window["variant"] == "tls":
            window["histograms"] |= {"response": paused}
    row = table_of(run)["TLS in ztransport"]
    assert (row["p90"], row["p99"]) == ("240 µs", "20\N{EN DASH}21 ms")


@pytest.mark.parametrize(("is_high", "p99_us"), [(True, 480), (False, 50_000)])
def test_only_a_p99_at_high_priority_leaves_out_a_disturbed_window(is_high, p99_us):
    run = run_at(is_high=is_high)
    like = next(window for window in run.windows if window["variant"] == "tls")
    run.windows.append(like | STOLEN | {"round": 1, "histograms": latencies(100_000)})
    (row,) = (
        row for row in export.rows(evaluate(run)) if row["variant"] == "tls" and row["offered_rate"]
    )
    assert row["p99_us"] == pytest.approx(p99_us, rel=0.01)
    assert row["p99_low_us"] <= row["p99_us"] <= row["p99_high_us"]


@pytest.mark.parametrize(("is_high", "result"), [(True, "failed"), (False, "inconclusive")])
def test_compare_judges_a_p99_only_between_runs_of_one_priority(is_high, result):
    runs = run_at(is_high=True), run_at(is_high=is_high, slowness=5)
    comparison = compared(*runs, threshold=10, metrics=["p99"])
    assert comparison.result == result
    assert ("Only one run had high priority" in comparison.verdict) == (not is_high)
    assert compared(*runs, threshold=10, metrics=["p50"]).result == "failed"


def test_memory_is_the_median_of_the_blocks_in_every_output():
    run = run_at(is_high=False)
    result = evaluate(run)
    assert table_of(run)["nginx mesh"]["MiB"] == "280"
    assert '<td data-name="server MiB">280</td>' in page.render(result)
    exported = [row["server_memory_bytes"] for row in export.rows(result) if row["variant"] == MESH]
    assert exported == [280 << 20, None]
    assert json_document.of(result)["scenes"][0]["costs"][0]["server_memory_bytes"] == 100 << 20


@pytest.mark.parametrize(("is_high", "budget_s"), [(True, None), (False, None), (False, 1)])
def test_a_default_run_with_a_mark_in_every_column_fits_one_screen(is_high, budget_s):
    run = run_at(is_high=is_high, costs=COSTS | {GATEWAY: 100}, budget_s=budget_s)
    deep = "cluster-echo-x1024"
    for window in [window for window in run.windows if not window["rate_asked"]]:
        window["count"] *= 20
        run.windows.append(window | {"workload": deep, "in_flight": 1_024})
    run.manifest["scenario"] |= {"shown": [ECHO, deep], "workloads": [ECHO, deep]}
    lines = str(answer.of(evaluate(run))).splitlines()
    (gateway,) = (line for line in lines if line.startswith("  TLS in the gateway "))
    assert gateway.count("~") >= 4
    assert len(lines) + 1 <= 24
    assert max(map(len, lines)) <= 80


def test_no_sentence_sets_every_hop_against_the_first_hop_only():
    result = evaluate(run_of(without(MESH, GATEWAY), p99_budget_s=None))
    found = answer.of(result)
    texts = [found.recommendation, *found.sentences, found.sections[0].remark]
    assert "Use TLS in the process on every hop" in found.recommendation
    assert [text for text in texts if "nginx" in text] == []


def test_a_notebook_shows_the_table_of_the_page_and_escapes_a_label():
    result = evaluate(run_at(is_high=True))
    shown = replace(answer.of(result), title="<b>mine")._repr_html_()
    (table,) = re.findall(r"(?s)<table.*?</table>", shown)
    assert table in page.render(result)
    assert "&lt;b&gt;mine" in shown
    assert "use ztransport's TLS" in html.unescape(shown)
