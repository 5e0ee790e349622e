"""The summary, the recommendation and the CSV, on synthetic runs with known costs."""

import csv
import html
import itertools
import re
import subprocess
from pathlib import Path

import pytest

from publish import update_docs
from tests.support.bench_results import result_of
from tests.support.bench_runs import SWEPT, WORKLOADS, encoded, manifest, swept, window
from tests.support.commands import EXECUTABLE, ztransport
from ztransport_bench import BenchError, advice, load, results
from ztransport_bench.host.cpu import unmeasured
from ztransport_bench.plan import variants, workloads
from ztransport_bench.record import Run, open_run
from ztransport_bench.record.window import Window
from ztransport_bench.report import answer, budget, export
from ztransport_bench.report.format import words
from ztransport_bench.report.tables import variant_tables
from ztransport_bench.result import evaluate
from ztransport_bench.stats import metrics, statistics
from ztransport_bench.stats.intervals import Estimate

GENERATOR_BOUND = {"client_busy_share": 0.99, "server_busy_share": 0.3, "cpu_us": {"generator": 5}}


@pytest.fixture(scope="module")
def record(tmp_path_factory):
    return swept(tmp_path_factory.mktemp("runs") / "run", label="=cmd|\x1b[2J")


@pytest.fixture(scope="module")
def summary(record):
    return load(record).summary()


def of_windows(windows, **facts):
    names = dict.fromkeys(one["variant"] for one in windows)
    made = (
        manifest(names, WORKLOADS[:1], blocks=windows[-1]["block"] + 1) | {"complete": True} | facts
    )
    return answer.of(evaluate(Run(Path("made"), made, windows)))


def rows_of(grid):
    return {name: dict(zip(grid.headers[1:], cells, strict=True)) for name, *cells in grid.rows}


def printed_row(found, title):
    """The cells of one row of the printed summary."""
    (line,) = (one for one in str(found).splitlines() if one.startswith(f"{title}  "))
    return re.split(r" {2,}", line)[1:]


def test_the_summary_shows_throughput_and_the_highest_rate_that_all_variants_sustain(summary):
    found = answer.of(result_of(summary))
    assert "latency at 20,000/s" in str(found)
    throughput, median, *_, cpu = printed_row(found, "TLS in the process")
    assert (throughput, median, cpu) == ("201,000", "100 µs", "4.99")
    assert printed_row(found, "plaintext")[:2] == ["251,000", "80 µs"]
    assert rows_of(found.sections[0].grid)["plaintext again (control)"]["at full load"] == "250,000"
    assert printed_row(found, "TLS at nginx")[0] == "100,000"
    plain, proxy = found.sentences
    assert plain.startswith("Against plaintext, TLS in the process carries 20 % fewer messages/s (")
    assert proxy.startswith(
        "Against the best proxy (HAProxy), which shares one core with the server, TLS in the "
        "process carries 6"
    )
    assert "\x1b" not in str(found)


def test_a_single_proxy_is_not_called_the_best_and_its_own_core_is_not_called_shared(tmp_path):
    run = open_run(swept(tmp_path / "run", {"tls": 5.0, "proxy-tls:nginx": 10.0}))
    run.manifest["scenario"]["placement"] = {"generator": 0, "broker": 1, "server_proxy": 2}
    (sentence,) = answer.of(evaluate(run)).sentences
    assert sentence.startswith("Against nginx, TLS in the process carries")


def test_the_requested_rate_is_reported_even_if_it_overloads_a_variant(tmp_path):
    found = answer.of(load(swept(tmp_path / "run", asked=[110_000]))._result)
    assert "latency at 110,000/s" in str(found)
    assert set(printed_row(found, "TLS at nginx")[1:]) == {"overloaded"}
    assert printed_row(found, "TLS in the process")[1] == "550 µs"
    assert found.recommendation.endswith("The run rules out TLS at nginx (overloaded).")
    assert "quiet machine" in found.conditions


def test_a_measurement_window_that_an_older_record_marks_invalid_for_overload_is_reported():
    behind = {"seconds": 1.4, "valid": False, "reasons": ["overload: 9 of 10 sends met the bound"]}
    windows = [window(name, block) for block in range(6) for name in ("plain", "tls")]
    windows += [window("proxy-tls:nginx", block) | behind for block in range(6)]
    found = of_windows(windows)
    assert set(printed_row(found, "TLS at nginx")) == {"overloaded"}
    assert (found.notes, "quiet machine" in found.conditions) == ([], True)


def test_a_wide_confidence_interval_around_zero_is_reported_as_inconclusive_and_not_as_a_tie():
    windows = [
        window(name, block, costs={"broker": cost})
        for block in range(12)
        for name, cost in {
            "plain": 4,
            "plain-twin-1": 4,
            "tls": 5.2 if block % 6 < 3 else 4,
        }.items()
    ]
    assert "is inconclusive in CPU (-11 to +46 %)" in of_windows(windows).sentences[0]


def test_rejected_failed_and_unfinished_messages_are_counted_in_the_summary():
    errors = {"Unsent": 30_000, "DeadlineExceeded": 10_000}
    windows = [
        window("tls", 0, count=9_000) | {"errors": errors, "rejected": 500},
        window("tls", 1, count=0, reasons=["errors: 1"]) | {"errors": {"ConnectionLost": 1_000}},
    ]
    found = of_windows(windows)
    assert "Messages failed at 50,000/s: 1,000 (2.0 %)" in str(found)
    assert "Messages were unfinished at 50,000/s: 40,000 (80 %)" in str(found)
    assert "Messages were rejected at 50,000/s: about 1.0 %" in str(found)


def test_the_verbose_report_states_the_load_generators_part_of_the_latency():
    one = window(latencies_ns=[100_000] * 100)
    one["histograms"]["send_delay"] = encoded([30_000] * 100)
    (scene,) = statistics.summarise(Run(Path("made"), manifest(), [one])).scenes
    assert rows_of(variant_tables.costs(scene))["plaintext"]["generator's delay, p50"] == "30 µs"


def test_dask_workers_on_one_machine_are_not_counted_as_separate_hosts():
    def hosts(*machines):
        facts = {"roles": ["generator"], "environment": {}}
        return {f"w{n}": facts | {"machine_id": one} for n, one in enumerate(machines)}

    lines = (of_windows([window()], hosts=hosts(*one)).conditions for one in ("aa", "aab", "ab"))
    assert [line.partition(",")[0] for line in lines] == [
        "2 workers on one machine",
        "3 workers on 2 hosts",
        "2 hosts",
    ]


def test_cpu_cost_is_not_compared_if_the_servers_core_is_saturated():
    windows = [
        window(name, block, costs={"broker": 19.5})
        for block in range(6)
        for name in ("plain", "tls")
    ]
    assert "the server's core is saturated" in of_windows(windows).sentences[0]


def test_two_variants_are_compared_even_if_plaintext_was_not_measured():
    windows = [window(name, block) for block in range(6) for name in ("tls", "proxy-tls:nginx")]
    assert "uses 64 % less server CPU (-65 to -64 %)" in of_windows(windows).sentences[0]


ADDED_US = {"plain": 0, "plain-twin-1": 0, "tls": 1, "mtls": 0.98, "proxy-tls:nginx": 10}
PLAIN_AND_STEP_US = {
    "connections-64-x1": (12, 3),
    "request-128-x64": (2, 0.4),
    "request-128": (1, 0.2),
    "request-64k-x4": (50, 64),
    "connect-128": (100, 250),
    "grpc-128": (20, 1),
}


def default_run(change=lambda one: one, **facts):
    """Summarise a default run in which each variant adds a known multiple of a known CPU time."""
    windows = []
    for block, (work, (plain, step)), (name, added) in itertools.product(
        range(6), PLAIN_AND_STEP_US.items(), ADDED_US.items()
    ):
        us = (plain + added * step) * (1.002 if block % 2 and name != "plain" else 1)
        proxy = us / 2 if "proxy" in name else None
        costs = {"broker": us - (proxy or 0), "server_proxy": proxy, "generator": 0.1}
        if (work, name) == ("connect-128", "plain"):
            costs["generator"] = 1.05 * us
        count = round(1e6 / max(us, costs["generator"]))
        own = [window(name, block, costs=costs, workload=work, load="closed", count=count)]
        if work == "connections-64-x1":
            times = [round(us * 1e4)] * 200
            one = window(name, block, costs=costs, workload=work, count=5_000, latencies_ns=times)
            own.append(one | {"rate_asked": 5_000})
        windows += [change(one | {"generation": block}) for one in own]
    scenario = manifest(ADDED_US, PLAIN_AND_STEP_US, blocks=6)["scenario"]
    scenario["titles"] = {name: workloads.workload(name).title for name in PLAIN_AND_STEP_US}
    return of_windows(windows, scenario=scenario, **facts)


def test_a_run_of_several_workloads_has_a_row_for_each_variant_and_for_each_other_workload():
    found = default_run()
    assert "It adds 25 % ±1 to the CPU time, and nginx adds 250 % ±1." in (found.recommendation)
    variants, others = (rows_of(section.grid) for section in found.sections)
    assert list(variants["plaintext"].values()) == ["83,300", "120 µs", "120 µs", "12.0", ""]
    assert list(variants["TLS at nginx"].values()) == [
        "23,800",
        "420 µs",
        "421 µs",
        "21.0",
        "+ 21.0",
    ]
    assert others["new connection, 128 B, 16 at a time"]["TLS"] == "2,850"
    assert re.search(r"load generator, not the server, [^.]* connection[^.]*: plain", found.caption)


@pytest.mark.parametrize(
    ("low", "value", "high", "shown"),
    [
        (87_300, 87_412, 87_500, "87,400"),
        (81_000, 87_412, 94_000, "87,000"),
        (40_000, 53_400, 71_000, "53,000"),
        (10, 640, 41_000, "640"),
        (0.46, 0.512, 0.57, "0.51"),
    ],
)
def test_a_figure_has_two_digits_and_more_only_if_its_interval_supports_them(
    low, value, high, shown
):
    assert words.supported(Estimate(value, low, high, 6, 6)) == shown


def test_a_manifold_change_has_only_the_digits_that_its_interval_supports():
    shown = words.found(Estimate(16.32, 14.41, 18.6, 6, 6), "difference")
    assert shown == "+1,500 % (+1,300 to +1,800 %)"


def test_a_full_core_does_not_rule_a_variant_out():
    def saturated(one):
        return one | {"server_busy_share": 0.97} if one["variant"] in ("tls", "mtls") else one

    text = default_run(saturated).recommendation
    assert text.startswith("Use TLS in the process,")
    assert "rules out" not in text


@pytest.mark.parametrize(
    ("workload", "load", "lost"),
    [("connections-64-x1", "open", "2,500"), ("connect-128", "closed", "16")],
)
def test_the_messages_of_a_window_that_could_not_connect_have_failed(workload, load, lost):
    def down(one):
        if (one["variant"], one["block"], one["workload"], one["load"]) != (
            "tls",
            0,
            workload,
            load,
        ):
            return one
        refused = {"valid": False, "reasons": ["ConnectFailed: refused"]}
        return one | unmeasured() | refused | {"seconds_asked": 0.5, "in_flight": 16}

    found = default_run(down)
    assert re.match(
        rf"Messages failed at [^:]*: {lost} \([\d.]+ %\) with TLS in the process", found.caption
    )
    assert "The run rules out TLS in the process (messages failed)" in found.recommendation


def test_variants_that_the_paired_comparison_cannot_tell_apart_are_named_together(tmp_path):
    run = load(swept(tmp_path / "run", {"tls": 5.0, "proxy-tls:nginx": 5.0}, rates=[10_000]))
    assert budget.recommendation(run._result).startswith(
        "Use TLS in the process or TLS at nginx: this run shows no difference"
    )


def test_the_conditions_line_names_cores_cpu_quota_processor_and_cipher():
    machine = {"cpus_usable": [3], "cpu_quota": 0.5, "is_emulated": True}
    environment = {"cpu_model": "Intel(R) Xeon(R) Gold 6130 CPU @ 2.10GHz", "machine": machine}
    found = of_windows([window()], environment=environment, programs={"relay": {}})
    assert found.conditions == (
        "On loopback, 1 core for both sides, CPU quota 0.5, Intel Xeon Gold 6130, AES-GCM, "
        "quiet machine."
    )
    assert ["emulated" in found.notes[0], "built-in relay" in found.notes[1]] == [True, True]


def test_a_summary_with_too_much_to_say_fits_the_screen_and_the_page_has_the_rest():
    windows = [
        window(name, 0, costs={"broker": 19.9}, workload=work, load=kind)
        for name in variants.VARIANTS
        for work in workloads.profile("standard").workloads
        for kind in ("open", "closed")
    ]
    skipped = {f"proxy-tls:{number}": f"{number} long " * 40 for number in range(6)}
    found = of_windows(windows, label="long " * 40, skipped=skipped)
    lines = str(found).splitlines()
    assert len(lines) <= 23
    assert "The page has more." in " ".join(lines)
    text = " ".join(html.unescape(found._repr_html_()).split())
    assert max(map(len, lines)) <= 80
    for part in (found.title, found.recommendation, *found.caption.split(". "), *found.notes):
        assert " ".join(part.split()) in text
    assert len(found.sections[0].grid.rows) > len(lines) / 2
    for name in ("plaintext", "TLS in ztransport"):
        assert any(line.startswith(f"{name}  ") for line in lines)


def test_a_report_prints_on_an_ascii_only_terminal(record):
    variables = {"PYTHONIOENCODING": "ascii", "HOME": str(record)}
    command = [EXECUTABLE, "bench", "report", record]
    done = subprocess.run(command, capture_output=True, env=variables)
    assert (done.returncode, b"TLS at nginx" in done.stdout) == (0, True)


def test_the_recommendation_interpolates_latency_between_the_offered_rates(summary):
    tls = result_of(summary).asking(15_000).main.evidence.points["tls"]
    assert (tls.p99_us, tls.cores) == pytest.approx((75, 0.075), rel=0.01)
    text = budget.recommendation(result_of(summary).asking(14_000, 0.0001))
    assert text.startswith("Use TLS in the process, with or without client certificates.")
    assert text.endswith(
        "The run rules out TLS at nginx (p99 140 µs); TLS at HAProxy (p99 112 µs)."
    )
    assert "No encrypted variant is shown to carry" in budget.recommendation(
        result_of(summary).asking(15e3, 7e-5)
    )


def test_a_rate_that_was_not_offered_is_judged_by_throughput_and_gets_no_latency(summary):
    assert budget.advice(result_of(summary), 150_000, 1).startswith(
        "No encrypted variant is shown to carry"
    )
    text = budget.recommendation(result_of(summary).asking(150_000))
    assert "It carries 150,000 messages a second. At 110,000 messages a second, it adds" in text
    assert "The run rules out TLS at nginx (reached 100,000/s)" in text
    assert "For latency, measure with --rate 150000." in text


def test_a_p99_whose_confidence_interval_spans_the_latency_budget_is_inconclusive():
    windows = [
        window(name, block, costs={"broker": cost}, latencies_ns=[ms * 10**6] * 200)
        for block in range(12)
        for name, cost, ms in (("tls", 4, 1 if block else 4), ("proxy-tls:nginx", 8, 2))
    ]
    sentence = of_windows(windows, p99_budget_s=0.003).recommendation
    assert sentence.startswith("No recommendation: the cheapest encrypted variant is not shown")
    assert "TLS at nginx (a cheaper variant may fit)" in sentence
    assert "The run is inconclusive for TLS in the process (p99 up to " in sentence


def test_a_rate_above_every_variants_peak_throughput_recommends_a_number_of_servers(tmp_path):
    path = swept(tmp_path / "run", {"tls": 5.0}, rates=[500_000])
    assert budget.recommendation(load(path)._result).endswith(
        "so plan for 3 such servers or more. The run rules out TLS in the process (overloaded)."
    )


@pytest.mark.parametrize(
    ("closed", "overloaded", "text"),
    [
        (
            {"count": 20_000, "in_flight": 1},
            {},
            "reached 190,000/s, so plan for 2 such servers or more.",
        ),
        (
            GENERATOR_BOUND,
            GENERATOR_BOUND,
            "second. The run rules out TLS in the process (the load generator fell behind).",
        ),
    ],
)
def test_the_number_of_servers_rests_on_a_load_that_exhausted_one(
    tmp_path, closed, overloaded, text
):
    run = open_run(swept(tmp_path / "run", {"tls": 5.0}, rates=[300_000]))
    run.windows[:] = [one | (overloaded if one["rate_asked"] else closed) for one in run.windows]
    assert text in budget.recommendation(evaluate(run))


@pytest.mark.parametrize(
    "costs",
    [
        {"plain-twin-1": 4.0, "tls": 5.0, "proxy-mtls:nginx": 10.0},
        {"mtls": 5.0, "proxy-tls:nginx": 10.0},
    ],
)
def test_the_cheapest_variant_is_recommended_even_if_plaintext_was_not_measured(tmp_path, costs):
    text = budget.recommendation(load(swept(tmp_path / "run", costs, rates=[10_000]))._result)
    assert text.startswith(("Use TLS in the process. ", "Use mutual TLS in the process. "))


@pytest.mark.parametrize("rates", [[10_000], []])
@pytest.mark.parametrize(("direct", "is_ruled_out"), [(0.0, True), (0.88, False)])
def test_a_variant_that_rejects_what_another_serves_is_not_recommended(
    tmp_path, rates, direct, is_ruled_out
):
    run = open_run(swept(tmp_path / "run", {"tls": 5.0, "proxy-tls:nginx": 2.0}, rates=rates))
    for one in run.windows:
        one["rejected"] = round(one["count"] * (direct if one["variant"] == "tls" else 0.9))
    text = budget.recommendation(evaluate(run))
    assert text.startswith("Use TLS in the process." if is_ruled_out else "Use TLS at nginx.")
    assert ("The run rules out TLS at nginx (rejects 90 %)." in text) == is_ruled_out


def test_the_summary_does_not_deny_unfinished_messages_at_a_rate_that_it_omits(record):
    run = open_run(record)
    for one in run.windows:
        one["errors"] = {"Unsent": 9} if one["rate_asked"] == 110_000 else {}
    caption = answer.of(evaluate(run)).caption
    assert caption.startswith("No message failed at these loads (--verbose has others)")


@pytest.mark.parametrize(
    ("load", "seconds", "failed"), [("closed", 1e-4, 16), ("closed", 0.04, 0), ("open", 1e-4, 0)]
)
def test_a_window_that_sent_nothing_has_failed_only_if_its_closed_loop_ended_early(
    load, seconds, failed
):
    empty = window("tls", load=load, count=0, reasons=["nothing was completed"])
    empty |= {"in_flight": 16, "seconds": seconds, "seconds_asked": 0.03}
    assert metrics.outcomes([Window.of(empty)])["failed"] == failed


def test_report_p99_applies_a_latency_budget_to_a_stored_run(record):
    assert "within 90 µs" in " ".join(
        ztransport("bench", "report", record, "--p99", "90us").stdout.split()
    )


def test_the_csv_has_a_row_per_variant_and_load_and_escapes_spreadsheet_formulas(summary, tmp_path):
    export.write_csv(tmp_path / "out.csv", result_of(summary))
    with (tmp_path / "out.csv").open(newline="") as file:
        rows = list(csv.DictReader(file))
    assert len(rows) == 4 * len(SWEPT)
    assert {row["label"][:5] for row in rows} == {"'=cmd"}
    tls = next(row for row in rows if (row["variant"], row["load"]) == ("tls", "closed"))
    assert float(tls["throughput_ratio"]) == pytest.approx(0.8, rel=0.02)


def test_results_are_the_rows_of_the_csv_with_numbers_and_text_unchanged(record):
    rows = results(load(record))
    assert [tuple(row) for row in rows] == [export.COLUMNS] * 4 * len(SWEPT)
    tls = next(row for row in rows if (row["variant"], row["load"]) == ("tls", "closed"))
    assert (tls["label"][:4], tls["throughput_ratio"]) == ("=cmd", pytest.approx(0.8, rel=0.02))


def test_figures_of_an_emulated_processor_are_not_published(tmp_path):
    path = swept(tmp_path / "run", blocks=1, environment={"machine": {"is_emulated": True}})
    with pytest.raises(SystemExit, match="emulated processor"):
        update_docs.main([str(path)])


def test_a_p99_without_an_interval_asks_for_blocks_rather_than_samples(record):
    run = open_run(record)
    run.windows[:] = [one for one in run.windows if one["block"] < 5]
    assert "(too few blocks for p99)" in budget.recommendation(evaluate(run).asking(budget_s=1))


@pytest.mark.parametrize(("rate", "p99_ms"), [(0, 1), (float("nan"), 1), (1, -1), (1, "10ms")])
def test_advice_needs_a_positive_rate_and_budget(record, rate, p99_ms):
    with pytest.raises(BenchError, match="must be a positive number"):
        advice(load(record), rate, p99_ms)
