"""The answer for a cluster whose costs differ by rate and size, on synthetic runs."""

import itertools
import re
from dataclasses import replace
from pathlib import Path

import pytest

from publish import update_docs
from tests.support.bench_results import compared, in_full, result_of
from tests.support.bench_runs import manifest, window
from ztransport_bench.host.placement import assigned
from ztransport_bench.plan import workloads
from ztransport_bench.record import Run
from ztransport_bench.report import answer, budget, export, json_document, provisional, verbose
from ztransport_bench.report.charts import plots
from ztransport_bench.report.format import table_layout, words
from ztransport_bench.report.tables import added_costs
from ztransport_bench.result import evaluate
from ztransport_bench.stats import statistics
from ztransport_bench.stats.intervals import Estimate
from ztransport_bench.stats.sweep import main_sweep

pytestmark = pytest.mark.slow

NAMES = ("plain", "tls", "proxy-tls:nginx", "proxy-sidecars:nginx")
STATED, LARGE = ("cluster-echo", 2_000), ("cluster-64k", 400)
CPU_US = {
    STATED: (150, 168, 215, 330),
    ("cluster-echo", None): (15, 18, 60, 80),
    LARGE: (300, 520, 660, 1_200),
    ("cluster-64k", None): (200, 400, 350, 900),
}


def run_of(changes=(), cores=2, blocks=6):
    windows = []
    for block, ((work, rate), costs) in itertools.product(
        range(blocks), (CPU_US | dict(changes)).items()
    ):
        for name, cost in zip(NAMES, costs, strict=True):
            us = cost * (1 if name == "plain" else 1.01 ** (-1) ** block)
            own = {"costs": {"broker": us}, "latencies_ns": [round(2e3 * us)] * 200}
            own |= {"load": "open" if rate else "closed", "count": rate or round(1e6 / us)}
            facts = {"rate_asked": rate, "generation": block, "in_flight": None if rate else 64}
            windows.append(window(name, block, workload=work, **own) | facts)
    works = ["cluster-echo", "cluster-64k"]
    made = manifest(NAMES, works, blocks=blocks) | {"complete": True}
    (placed,) = assigned(list(range(cores)), lambda core: {core}, is_cluster=True)
    titles = {name: workloads.workload(name).title for name in works}
    made["scenario"] |= {"cluster": works, "cluster_placement": placed, "titles": titles}
    return Run(Path("made"), made, windows)


def text_of(run):
    return " ".join(str(answer.of(evaluate(run))).split())


def test_the_answer_and_the_first_answer_lead_with_the_cost_at_the_stated_rate():
    text = text_of(run_of())
    assert "It adds 12 % ±2 to the CPU time, and the nginx mesh adds 120 % ±3." in text
    assert "capacity" not in text
    for table in (text, " ".join(provisional.text(run_of(blocks=4)).split())):
        assert re.search(
            r"TLS in the process 55,600 333 µs (330\N{EN DASH}3\d0|339) µs 168 ", table
        )
        assert "64 KiB at 400/s 600 µs 1,030 µs" in table


def test_a_proxy_that_encrypts_fewer_hops_is_no_advice_for_large_requests():
    summary = statistics.summarise(run_of({LARGE: (300, 520, 400, 1_200)}))
    assert "TLS at nginx" not in budget.recommendation(result_of(summary))


@pytest.mark.parametrize(
    ("costs", "winner"),
    [
        ((150, 200, 200, 330), "TLS in the process on every hop"),
        ((150, 330, 200, 200), "the nginx mesh"),
    ],
)
def test_a_plaintext_inner_hop_loses_a_tie(costs, winner):
    text = text_of(run_of({STATED: costs}))
    assert f"Use {winner}." in text
    assert "First hop only TLS at nginx" in text


@pytest.mark.parametrize(
    ("is_plateau", "verdict"),
    [
        (False, "The run is inconclusive for TLS at nginx (reached 16,700/s with 64 in flight)"),
        (True, "The run rules out TLS at nginx (reached 16,700/s)"),
    ],
)
def test_only_its_peak_rules_a_variant_out_at_a_rate_that_was_not_offered(is_plateau, verdict):
    run = run_of()
    run.manifest["scenario"]["calibration"] = {"cluster-echo": {"is_plateau": is_plateau}}
    text = budget.recommendation(evaluate(run).asking(20_000))
    assert verdict in text
    assert text.endswith("measure with --pattern cluster --rate 20000.")


@pytest.mark.parametrize(
    ("cores", "said"),
    [
        (3, "had 2 cores, shared with their proxies."),
        (4, "had 2 cores, shared with each sidecar; the proxy in front had its own core."),
        (8, "had 2 cores; the proxy in front and each sidecar had its own core."),
    ],
)
def test_throughput_comes_with_its_cores(cores, said):
    run = run_of(cores=cores)
    for text in (text_of(run), provisional.text(run), str(compared(run, run))):
        assert said in " ".join(text.split())


def test_the_first_answer_has_an_interval_from_the_rounds_of_one_block():
    run = run_of(blocks=4)
    run.windows[:] = [
        one | {"round": one["block"], "block": 0, "generation": 0} for one in run.windows
    ]
    assert " 168\n" in provisional.text(run)
    assert "unsure" not in provisional.text(run)


@pytest.mark.parametrize(
    ("mesh_us", "said"),
    [
        (330, "**Use TLS in the process on every hop.**"),
        (168, "this run shows no difference in their server CPU time"),
        (155, "**Use the nginx mesh.**"),
    ],
)
def test_the_readmes_verdict_follows_the_figures(mesh_us, said):
    costs = {STATED: (150, 168, 152, mesh_us), ("cluster-echo", None): (15, 18, 16, 18)}
    summary = statistics.summarise(run_of(costs))
    assert said in update_docs.costs(Path("new"), result_of(summary))


def test_a_users_cluster_names_each_variant_with_a_plaintext_inner_hop():
    run = run_of()
    own = [one for one in run.windows if one["workload"] == "cluster-echo"]
    pair = [one | {"variant": "proxy-mtls:nginx"} for one in own if one["variant"] == NAMES[2]]
    run.windows[:] = own + pair
    first_hop = text_of(run).partition("First hop only")[2]
    assert re.match(r" TLS at nginx [\d, µs\N{EN DASH}]+ mutual TLS, nginx pair ", first_hop)


def test_a_mesh_is_missing_only_from_a_run_whose_release_has_one():
    new, other = run_of(), run_of()
    other.windows[:] = [one for one in other.windows if one["variant"] != NAMES[-1]]
    assert compared(new, other).faults == ["nginx mesh is missing"]
    del other.manifest["scenario"]["cluster_placement"]["broker_sidecar"]
    assert compared(new, other).faults == []


@pytest.mark.parametrize(("blocks", "interval"), [(6, [16.1, 19.9]), (1, [None, None])])
def test_rows_and_json_hold_what_tls_adds_with_its_interval(blocks, interval):
    summary = statistics.summarise(run_of(blocks=blocks))
    plain, tls, *_ = export.rows(result_of(summary))
    added = tls["server_cpu_us_per_message"] - plain["server_cpu_us_per_message"]
    assert tls["added_server_cpu_us"] == pytest.approx(added)
    assert tls["added_p50_us"] == pytest.approx(tls["p50_us"] - plain["p50_us"])
    ends = [tls[f"added_server_cpu_{end}_us"] for end in ("low", "high")]
    assert ends == pytest.approx(interval, abs=0.1)
    stored = json_document.of(result_of(summary))["scenes"][0]["costs"][1]
    assert stored["added_server_cpu_us"]["median"] == tls["added_server_cpu_us"]


def brief_run():
    more = {
        LARGE: (300, 520, 520, 1_200),
        ("cluster-json", None): (100, 105, 150, 200),
        ("cluster-publish", 2_000): (200, 220, 280, 400),
        ("connect-128", None): (150, 600, 1_500, 1_500),
    }
    run = run_of(more)
    run.manifest["profile"] = "brief"
    run.manifest["scenario"]["shown"] = ["cluster-echo", "cluster-json", "cluster-64k"]
    return run


def test_delivery_has_a_row_only_if_the_user_chose_the_workloads():
    run = brief_run()
    assert "publish at" not in text_of(run)
    run.manifest["scenario"]["shown"] = []
    assert "cluster-publish at 2,000/s 400 µs 436 µs" in text_of(run)


def test_each_throughput_names_its_concurrency_in_the_summary_and_on_the_results_page():
    run, deep = brief_run(), "cluster-echo-x1024"
    echo = [one for one in run.windows if (one["workload"], one["load"]) == (STATED[0], "closed")]
    more = {"workload": deep, "in_flight": 1_024}
    run.windows.extend(one | more | {"count": 3 * one["count"]} for one in echo)
    run.manifest["scenario"]["shown"].append(deep)
    run.manifest["scenario"]["titles"][deep] = workloads.workload(deep).title
    assert "64 in flight median" in text_of(run)
    assert "64 in flight 1,024 median" in in_full(evaluate(run))
    assert "plaintext 66,700 200,000" in in_full(evaluate(run))
    assert "full load" not in text_of(run)
    table = update_docs.section(Path("new"), evaluate(run))
    assert re.findall(r"Requests/s,<br>(\S+) in flight", table) == ["64", "1,024"]


def test_a_brief_and_a_quick_run_compare_what_both_profiles_have():
    brief, quick = brief_run(), run_of({LARGE: (300, 520, 520, 1_200)})
    proxied = [one for one in quick.windows if one["variant"] == NAMES[2]]
    quick.windows.extend(one | {"variant": "proxy-mtls:nginx"} for one in proxied)
    for found in (compared(brief, quick), compared(quick, brief)):
        assert (len(found.tables), found.faults, found.regressions) == (4, [], [])
    brief.windows[:] = [one for one in brief.windows if one["variant"] != "tls"]
    assert compared(quick, brief).faults == ["TLS in the process is missing"]


def test_a_run_at_a_rate_has_its_concurrency_only_above_the_table_of_throughput():
    run = run_of()
    echo = [one for one in run.windows if one["workload"] == "cluster-echo"]
    run.windows[:] = [one | {"workload": "custom", "in_flight": 256} for one in echo]
    run.manifest["scenario"]["titles"] = {"custom": "cluster, 256 in flight on 64 connections"}
    run.manifest["scenario"]["calibration"] = {"custom": {"is_plateau": True}}
    found = answer.of(evaluate(run))
    assert str(found).splitlines()[1].startswith("cluster on 64 connections.")
    assert found.sections[0].grid.headers[1] == "256 in flight"


def published(run):
    run.manifest["environment"]["commit"] = "0123456789"
    sections = update_docs._sections_of_run(Path("new"), evaluate(run))
    return "\n".join(text for _, text in sections)


def test_publishing_refuses_a_run_in_which_any_table_has_too_few_blocks_for_a_verdict():
    run = run_of()
    assert "**Use TLS in the process" in published(run)
    run.windows[:] = [
        one for one in run.windows if (one["workload"], one["block"]) != (LARGE[0], 5)
    ]
    with pytest.raises(SystemExit, match=r"too few blocks .* cluster-64k has 5 .* --blocks 12"):
        published(run)


def test_no_published_cpu_time_needs_more_than_the_servers_core_at_its_rate():
    page = published(run_of({STATED: (150, 168, 215, 540)}))
    row = next(line for line in page.splitlines() if line.startswith("| Every hop: nginx mesh"))
    assert row.count("saturated") == 3
    assert "That rate fills the servers' core with the nginx mesh." in page
    assert "saturated" not in published(run_of({STATED: (150, 168, 215, 440)}))


def test_publishing_refuses_an_unfinished_run():
    run = run_of()
    run.manifest["complete"] = False
    with pytest.raises(SystemExit, match="not finished"):
        published(run)


def test_a_cost_whose_interval_includes_zero_is_no_measurable_cost_with_its_upper_bound():
    run = run_of({STATED: (150, 150.5, 330, 150.5), ("cluster-echo", None): (15, 15, 60, 80)})
    text, page = text_of(run), published(run)
    assert "It adds at most 2 % to the CPU time" in text
    assert "It adds at most 2 % to the CPU time" in page
    assert "~<br>-2 to +2 % |" in page
    assert "150 µs ~<br>-1.2 to +2.2 |" in page


@pytest.mark.parametrize(("high", "shown"), [(45, "+40 ±10"), (90, "+30 to +90")])
def test_a_measurable_cost_is_never_shown_with_an_interval_that_reaches_zero(high, shown):
    more = Estimate(40, 30, high, blocks=6, generations=6)
    assert added_costs.amount(more, "+") == shown


def test_a_wide_interval_is_inconclusive_on_the_terminal_and_in_the_manual():
    run = run_of({STATED: (150, 168, 168, 330), LARGE: (300, 520, 520, 1_200)})
    for one in (one for one in run.windows if one["variant"] == "tls"):
        one["cpu_us"]["broker"] *= 1.3 ** (-1) ** one["block"]
    assert "~ is within noise of plaintext, but CPU time may be up to 5" in text_of(run)
    assert "It adds at most 5" in text_of(run)
    page = published(run)
    assert "~ is within noise of plaintext, but CPU time may be up to 5" in page
    assert "It adds at most 5" in page
    assert "168 µs ~<br>-27 to +80 |" in page


def test_the_first_answer_shows_no_rate_but_the_users():
    run = run_of()
    run.manifest["scenario"]["rates_asked"] = [20_000]
    assert "2,000/s" not in provisional.text(run)


def noisy(change, spread):
    """A run in which TLS changes every figure of the echo by `change`, give or take `spread`."""
    run = run_of({STATED: (150, 150, 215, 330), ("cluster-echo", None): (15, 15, 60, 80)})
    for one in run.windows:
        if (one["variant"], one["workload"]) == ("tls", "cluster-echo"):
            factor = change * spread ** (-1) ** one["block"]
            one["cpu_us"]["broker"] *= factor
            one["count"] = one["count"] if one["rate_asked"] else round(one["count"] * factor)
    return statistics.summarise(run)


@pytest.mark.parametrize("sign", [1, -1])
@pytest.mark.parametrize(
    ("change", "spread", "is_noise"), [(1.13, 1.3, True), (1.03, 1.05, False), (1.6, 1.3, False)]
)
def test_only_a_wide_change_without_a_verdict_becomes_a_range_and_it_keeps_its_bar(
    change, spread, is_noise, sign
):
    summary = noisy(change**sign, spread)
    sweep = main_sweep(summary)
    at_rate = added_costs.cell(sweep.stated, "tls", statistics.SERVER_CPU)
    assert bool(re.fullmatch(r"-[\d.]+ to \+[\d.]+( %)?", at_rate)) == is_noise
    assert len(plots.overview(summary).axes[0].patches) == 6
    assert len(plots.added(main_sweep(summary)).axes[0].patches) == 3
    assert words.signed(change**sign) in verbose.details(result_of(summary))


@pytest.mark.parametrize(
    ("reason", "is_rough"), [("generator-bound", False), ("steal", True), ("load", True)]
)
def test_late_sends_do_not_make_a_cpu_time_rough_but_other_work_does(reason, is_rough):
    run = brief_run()
    first = next(one for one in run.windows if (one["workload"], one["rate_asked"]) == LARGE)
    first.update(valid=False, reasons=[f"{reason}: much"])
    assert bool(re.search(r"\b[Rr]ough\b", text_of(run))) == is_rough


@pytest.mark.parametrize("cell", ["+8 ±3", "-26 to +4 %", "-12,000 to +340,000"])
@pytest.mark.parametrize(
    "headers",
    [
        ["plaintext", "TLS", "mutual TLS", "TLS at nginx", "nginx mesh"],
        ["CPU µs", "p50 µs", "p90", "p99", "server cores"],
    ],
)
def test_a_table_keeps_its_columns_within_80_whatever_its_cells_hold(headers, cell):
    grid = words.Grid(["", *headers], [["mutual TLS in the process", *[cell] * 5]])
    text = "\n".join(table_layout.terminal_lines(grid))
    assert all(name in text for name in headers)
    assert text.count(cell.split()[0]) == 5
    assert max(map(len, text.splitlines())) <= 80


def test_no_provisional_figure_rests_on_one_window():
    run = run_of()
    rounds = [[one for one in run.windows if one["block"] < count] for count in (1, 2)]
    first, second = (provisional.text(replace(run, windows=own)) for own in rounds)
    assert first == ""
    assert "median latency" in second
    assert "unsure" not in second


@pytest.mark.parametrize(
    "noise", [{"valid": False, "reasons": ["load: busy"]}, {"cpu_us": {"broker": 5_000}}]
)
def test_a_noisy_load_keeps_its_provisional_rows_and_says_that_it_is_unsure(noise):
    run = run_of(blocks=2)
    for one in run.windows:
        if (one["block"], one["variant"], one["workload"]) == (1, "tls", STATED[0]):
            one.update(noise)
    text = " ".join(provisional.text(run).split())
    assert text.count(" unsure" * 4) == len(NAMES)
    assert "64 KiB, 64 in flight 5,000" in text


@pytest.mark.parametrize(("workload", "faults"), [(LARGE[0], 0), (STATED[0], len(NAMES))])
def test_only_the_lead_needs_the_p99_that_a_longer_baseline_has(workload, faults):
    short = run_of()
    short.manifest["scenario"]["lead"] = [STATED[0]]
    for one in (one for one in short.windows if one["workload"] == workload):
        one["histograms"] = window(latencies_ns=[1_000] * 100)["histograms"]
    assert len(compared(run_of(), short, metrics=["p99"]).faults) == faults


def test_no_range_saves_more_than_plaintext_needs():
    scene = main_sweep(noisy(1, 1)).stated
    wide = Estimate(100, -900, 2_000, blocks=6, generations=3)
    scene = replace(scene, costs=[replace(one, added_server_cpu_us=wide) for one in scene.costs])
    assert (
        added_costs.span(added_costs.added_us(scene, "tls", statistics.SERVER_CPU))
        == "-150 to +2,000"
    )


def test_a_provisional_result_that_is_printed_once_waits_for_a_figure():
    run = run_of(blocks=2)
    assert "median latency" in provisional.render(run, is_redrawn=False)
    for one in run.windows:
        if (one["block"], one["variant"]) == (1, "tls"):
            one.update(valid=False, reasons=["load: busy"])
    assert "unsure" in provisional.text(run)
    assert provisional.render(run, is_redrawn=False) == ""


def test_a_wide_table_narrows_its_gaps_before_its_rows_break():
    headers = ["", *(words.Heading.of(name, "latency") for name in ("median", "p99", "CPU"))]
    row = [
        "a target with a name of really quite some length",
        "1,200 µs ~",
        "1,200 to 3,400",
        "0.44",
    ]
    _, heading, line = table_layout.terminal_lines(words.Grid(headers, [row]))
    assert ("p99" in heading, line.endswith("0.44"), len(line) <= 80) == (True, True, True)


def test_a_clear_cost_whose_margin_would_reach_zero_is_a_range():
    scene = main_sweep(noisy(1.6, 1.3)).stated
    costs = scene.of("tls")
    skewed = replace(costs.added_server_cpu_us, low=300, median=1_200, high=2_900)
    rows = [
        replace(one, added_server_cpu_us=skewed) if one is costs else one for one in scene.costs
    ]
    assert added_costs.cell(replace(scene, costs=rows), "tls", "server_cpu") == "+300 to +2,900"
