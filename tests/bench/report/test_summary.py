"""The summary's figures are those of the data, and it shows nothing that only chance produced."""

import re

import pytest

from tests.support.bench_choices import (
    CPU_US,
    ECHO,
    GATEWAY,
    MESH,
    NGINX,
    OTHERS,
    measured,
    run_of,
)
from tests.support.bench_results import in_full, result_of
from tests.support.bench_runs import encoded
from ztransport_bench.report import answer, page, verbose
from ztransport_bench.result import Result, evaluate
from ztransport_bench.stats import statistics

LARGE, REPLICATED = OTHERS
DASH = "\N{EN DASH}"
DISTURBED = {"valid": False, "reasons": ["load: other programs took 45 % of the cores"]}


def default_run(*changes, costs=CPU_US):
    """A default run. Each change is a workload, a load, a variant and a function of its windows."""
    run = run_of(costs, others=OTHERS, p99_budget_s=None)
    run.manifest["scenario"]["shown"] = [ECHO, LARGE]
    run.manifest["scenario"]["titles"] = {LARGE: "cluster, 64 KiB echo", REPLICATED: "3 brokers"}
    for *place, change in changes:
        for window in run.windows:
            if [window["workload"], window["load"], window["variant"]] == place:
                window.update(change(window))
    return run


def text_of(run):
    return str(answer.of(evaluate(run)))


def row_of(text, name):
    (line,) = (line for line in text.splitlines() if line.strip().startswith(f"{name}  "))
    return re.split(r"  +", line.strip())[1:]


def flat(text):
    return " ".join(text.split())


def slower(factor):
    def change(window):
        cpu_us = {role: us and factor * us for role, us in window["cpu_us"].items()}
        seconds = window["seconds"] * (1 if window["rate_asked"] else factor)
        return {"cpu_us": cpu_us, "seconds": seconds}

    return change


def scattered(even, odd):
    return lambda window: slower(odd if window["block"] % 2 else even)(window)


def test_each_variant_has_its_throughput_latency_and_cpu_time():
    text = text_of(default_run())
    assert row_of(text, "plaintext") == ["10,000", "1.00 ms", "1.00 ms", "100"]
    assert row_of(text, "TLS in ztransport")[::3] == ["8,000", "125"]
    assert row_of(text, "nginx mesh")[::3] == ["3,570", "280"]


def test_a_figure_within_noise_is_marked_and_the_legend_bounds_it():
    text = text_of(default_run((ECHO, "closed", GATEWAY, scattered(0.7, 1.6))))
    assert re.fullmatch(r"8,\d{3} ~", row_of(text, "TLS in the gateway")[0])
    assert re.search(
        r"~ is within noise of plaintext, but throughput may be up to 4\d % worse", text
    )


@pytest.mark.parametrize("blocks", [1, 6])
def test_a_figure_that_beats_plaintext_by_chance_has_the_mark(blocks):
    run = default_run((ECHO, "closed", GATEWAY, scattered(0.5, 1.3)))
    run.windows[:] = [window for window in run.windows if window["block"] < blocks]
    assert re.fullmatch(r"1[1-9],\d00 ~", row_of(text_of(run), "TLS in the gateway")[0])


def test_a_significant_lead_over_plaintext_is_shown():
    text = text_of(default_run((ECHO, "closed", GATEWAY, slower(0.5))))
    assert row_of(text, "TLS in the gateway")[0] == "18,200"


def test_mutual_tls_has_a_row_only_if_it_differs_from_tls():
    assert "Mutual TLS is within noise of TLS." in in_full(evaluate(default_run()))
    assert "mutual TLS" not in text_of(default_run())
    text = text_of(default_run(costs=CPU_US | {"mtls": 160}))
    assert row_of(text, "mutual TLS")[-1] == "160"


def with_slow_requests(ms):
    """Make 3 % of a window's requests slow, more so in each block."""

    def change(window):
        times = encoded([10**6] * 194 + [round(ms * 10**6 * (1 + window["block"] / 10))] * 6)
        return {"histograms": window["histograms"] | {"response": times, "service": times}}

    return change


@pytest.mark.parametrize(
    ("variant", "name"),
    [("plain", "plaintext"), ("mtls", "mutual TLS"), (MESH, "the nginx mesh"), (NGINX, "TLS at")],
)
@pytest.mark.parametrize("ms", [20, 2_000])
def test_a_p99_that_the_p90_hides_is_named_and_changes_no_advice(variant, name, ms):
    run = default_run((ECHO, "open", variant, with_slow_requests(ms)))
    found = answer.of(evaluate(run))
    bounds = re.search(rf"the p99 is ([\d,]+){DASH}([\d,]+) ms with {name}", flat(str(found)))
    low, high = (float(bound.replace(",", "")) for bound in bounds.groups())
    assert ms <= low < high <= 1.6 * ms
    assert found.recommendation == answer.of(evaluate(default_run())).recommendation
    assert len(str(found).splitlines()) <= 23
    assert max(map(len, str(found).splitlines())) <= 80


def with_workload(run, name):
    """Give a default run another workload, with the windows of its replicated one."""
    run.windows.extend(
        [one | {"workload": name} for one in run.windows if one["workload"] == REPLICATED]
    )
    run.manifest["scenario"]["workloads"].append(name)
    return [one for one in run.windows if (one["workload"], one["variant"]) == (name, "tls")]


def test_losses_that_rule_a_variant_out_are_counted_in_any_workload():
    run = default_run()
    for window in with_workload(run, "connect-128"):
        window["errors"] = {} if window["rate_asked"] else {"Unanswered": 7}
    text = flat(text_of(run))
    assert "(messages failed)" in text
    assert re.search(r"Messages were unfinished at 64 in flight for [^:]*: 42 ", text)
    assert "No request failed" not in text


@pytest.mark.parametrize("is_disturbed", [False, True])
def test_advice_from_disturbed_windows_is_called_rough(is_disturbed):
    run = default_run()
    for window in with_workload(run, "cluster-publish"):
        window.update(slower(4)(window), **DISTURBED if is_disturbed else {})
    text = flat(text_of(run))
    assert "With publishing, the mesh beats TLS" in text
    assert ("beats TLS in ztransport (rough)." in text) == is_disturbed
    assert ("figures are rough" in text or "Rough" in text) == is_disturbed


def test_an_overloaded_variant_has_that_word_in_place_of_its_latency():
    text = text_of(default_run((ECHO, "open", MESH, lambda _: {"errors": {"Unsent": 50}})))
    assert row_of(text, "nginx mesh")[:2] == ["3,570", "overloaded"]
    assert "The server was overloaded at 1,000/s: nginx mesh." in text


def test_the_advice_for_other_workloads_names_the_dearest_one():
    changes = ((LARGE, "closed", variant, slower(2)) for variant in ("tls", MESH))
    assert (
        "Both choices also win with 3 brokers and with 64 KiB messages. "
        "With 64 KiB messages, TLS in ztransport loses 60 % of plaintext's throughput, "
        "and the mesh loses 82 %."
    ) in in_full(evaluate(default_run(*changes)))


@pytest.mark.parametrize(
    ("loads", "variant", "upset"),
    [
        (["open", "closed"], "tls", "the mesh beats TLS in ztransport."),
        (["closed"], "tls", "the mesh beats TLS in ztransport at full load."),
        (["open", "closed"], GATEWAY, "nginx beats TLS in the gateway."),
    ],
)
def test_the_advice_says_where_another_variant_wins(loads, variant, upset):
    text = flat(text_of(default_run(*((LARGE, load, variant, slower(3)) for load in loads))))
    assert f"Both choices also win with 3 brokers. With 64 KiB messages, {upset}" in text


@pytest.mark.parametrize(
    ("own_us", "sentence"),
    [
        (500, "TLS in the gateway also wins with a new connection for each request."),
        (3_000, "TLS at nginx wins instead with a new connection for each request."),
        (
            1_500,
            "On the first hop, no variant clearly wins with a new connection for each request.",
        ),
    ],
)
def test_the_advice_says_whether_the_first_hop_holds_for_new_connections(own_us, sentence):
    run = default_run()
    for block in range(6):
        for name, us in {"plain": 100, "tls": own_us, NGINX: 1_500}.items():
            run.windows.append(measured(name, block, None, us, work="connect-128"))
    assert sentence in flat(text_of(run))


def test_the_advice_claims_no_win_that_noise_leaves_open():
    changes = ((REPLICATED, load, GATEWAY, scattered(1, 2.4)) for load in ("open", "closed"))
    text = flat(text_of(default_run(*changes)))
    assert (
        "Both choices also win with 64 KiB messages. With 3 brokers, no variant clearly wins."
        in text
    )


@pytest.mark.parametrize(
    ("place", "facts", "warning"),
    [
        (
            (LARGE, "closed", "tls"),
            {"errors": {"ConnectionLost": 3}},
            "Messages failed at 64 in flight for",
        ),
        (
            (LARGE, "open", NGINX),
            {"errors": {"Unsent": 3}},
            "Messages were unfinished at 400/s for 64 KiB: 18",
        ),
        (
            (ECHO, "closed", "tls"),
            {"rejected": 100},
            "Messages were rejected at 64 in flight: 600 (6.2 %) with",
        ),
        (
            (REPLICATED, "open", MESH),
            {"server_busy_share": 0.99},
            "at 1,000/s for 3 brokers: nginx",
        ),
        (
            (LARGE, "closed", "plain"),
            {"client_busy_share": 0.99, "server_busy_share": 0.3, "cpu_us": {"generator": 100}},
            "limited by the load generator, not the server, at 64 in flight for 64 KiB: plaintext.",
        ),
    ],
)
def test_trouble_is_reported_also_outside_the_table(place, facts, warning):
    text = flat(text_of(default_run((*place, lambda _: facts))))
    assert warning in text
    assert ("No request failed" in text) == ("errors" not in facts and "rejected" not in facts)


def test_a_busy_default_run_that_ended_early_fits_one_screen():
    run = default_run((ECHO, "closed", GATEWAY, scattered(0.7, 1.6)), costs=CPU_US | {"mtls": 160})
    run.manifest["scenario"]["blocks_asked"] = 12
    run.windows[:] = [window | DISTURBED | {"server_busy_share": 0.4} for window in run.windows]
    lines = text_of(run).splitlines()
    assert any(line.startswith("The machine was busy, so the figures are rough") for line in lines)
    assert any(line.startswith("The time limit ended the run") for line in lines)
    assert len(lines) + 1 <= 24
    assert max(map(len, lines)) <= 80


def test_the_added_microseconds_of_each_workload_are_on_the_page_and_in_verbose():
    run = default_run()
    summary = statistics.summarise(run)
    for text in (verbose.details(result_of(summary)), page.render(Result(run, summary))):
        assert text.count("+180 ±") >= len(summary.scenes)
