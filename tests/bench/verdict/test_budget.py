"""Latency budgets on synthetic runs: sustained load, and the highest rate within a budget."""

import itertools
from pathlib import Path

import pytest

from publish import update_docs
from tests.support.bench_budgets import (
    CPU_US,
    DISTURBED,
    NGINX,
    ONE_RATE,
    RATE_SWEEP,
    measured,
    summary_of,
    sustained,
)
from tests.support.bench_results import result_of
from tests.support.bench_runs import window
from tests.support.tree import ROOT
from ztransport_bench.record import open_run
from ztransport_bench.report import answer, budget, export
from ztransport_bench.report.charts import plots, style
from ztransport_bench.report.verbose import details
from ztransport_bench.stats import coverage, statistics
from ztransport_bench.stats.sweep import main_sweep
from ztransport_bench.verdict.decision import decide

pytestmark = pytest.mark.slow


def next_sustained_rate(summary):
    return next(iter(decide(summary).evidence.to_sustain), None)


def p99_rows(summary):
    table = details(result_of(summary)).split("\n\n")[1].splitlines()[2:]
    return [[cell.strip() for cell in line.strip("|").split("|")] for line in table]


def limits(summary):
    return {name: cells for name, *cells in answer.of(result_of(summary)).sections[0].grid.rows}


def test_short_windows_alone_ask_for_sustained_load():
    assert next_sustained_rate(summary_of(ONE_RATE)) == ("tls", 1_000)


@pytest.mark.parametrize("late", [0, 100])
def test_sustained_load_gives_the_verdict_with_its_length_and_slowest_request(late):
    summary = summary_of(ONE_RATE, measured("tls", 0, 1_000, [9] * late), sustained(1_000, 4))
    text = budget.recommendation(result_of(summary))
    assert text.startswith("Use TLS in the process. Its p99 stays within 5.0 ms. It adds 20 %")
    assert "In 20 s of sustained load" in text
    assert "the slowest of 20,000 messages took 4.0 ms" in text
    assert ("short windows alone had a p99 of 9.0 ms, but a few stalls" in text) == bool(late)
    assert next_sustained_rate(summary) is None


@pytest.mark.parametrize(
    ("check", "reason"),
    [
        (sustained(1_000, 900), "p99 900 ms"),
        (sustained(1_000, 900) | DISTURBED, "p99 900 ms"),
        (sustained(1_000) | {"errors": {"Unsent": 1}}, "overloaded"),
        (sustained(1_000) | {"count": 0, "seconds": 0, "histograms": None}, "messages failed"),
    ],
)
def test_after_a_failure_under_sustained_load_no_variant_wins_by_its_short_windows(check, reason):
    text = budget.recommendation(result_of(summary_of(ONE_RATE, check)))
    assert text.startswith("No encrypted variant is shown to carry")
    assert f"The run rules out TLS in the process ({reason})" in text


def test_a_search_states_no_rate_near_the_capacity_of_a_handler_that_waits():
    summary = statistics.summarise(open_run(ROOT / "tests/compat/stored-0.7.0/record"))
    sweep = main_sweep(summary)
    assert sweep.rates[-1].rate > 0.8 * decide(summary).capacity["tls"].rate
    assert sweep.stated.rate == 500


def test_sustained_load_changes_no_comparison_and_has_columns_of_its_own():
    before, after = summary_of(ONE_RATE), summary_of(ONE_RATE, sustained(1_000, 900))
    assert after.scenes[0].comparisons == before.scenes[0].comparisons
    row = export.rows(result_of(after))[1]
    figures = [row[name] for name in ("p99_us", "unbroken_p99_us", "unbroken_seconds")]
    assert figures == pytest.approx([1e3, 9e5, 20], rel=0.01)


def test_each_target_gets_sustained_load():
    loads = sustained(1_000, name="plain"), sustained(1_000)
    summary = summary_of(ONE_RATE, *loads, targets=[{"name": "plain"}])
    assert next_sustained_rate(summary) == (NGINX, 1_000)


def test_several_rates_give_a_row_each_and_every_variants_limit():
    found = answer.of(result_of(summary := summary_of(RATE_SWEEP)))
    assert "is 2,000 messages a second; 4,000/s failed (p99 8.0 ms)." in found.recommendation
    assert limits(summary)["TLS at nginx"] == ["1,000", "2,000", "p99 7.0 ms"]
    assert [row[0] for row in p99_rows(summary)] == ["1,000/s", "2,000/s", "4,000/s"]
    assert next_sustained_rate(summary) == ("tls", 2_000)


def test_the_variant_that_fits_more_load_wins_although_it_needs_more_cpu_time():
    text = budget.recommendation(result_of(summary_of({**ONE_RATE, 2_000: (1, 9, 2)})))
    assert text.startswith("Use TLS at nginx.")
    assert "2,000 messages a second; no higher one was offered" in text


@pytest.mark.parametrize("validity", [{}, DISTURBED])
def test_one_slow_block_fails_a_rate_and_the_answer_says_that_noise_decided(validity):
    def stalled(one):
        is_hit = (one["block"], one["rate_asked"]) == (0, 2_000)
        return measured(one["variant"], 0, 2_000, [30] * 200) | validity if is_hit else one

    summary = summary_of(RATE_SWEEP, change=stalled)
    assert limits(summary)["TLS in the process"] == ["1,000", "2,000", "noise"]
    assert "Noise decided" in budget.recommendation(result_of(summary))


def test_a_failure_below_a_rate_that_passed_counts_as_noise():
    text = budget.recommendation(result_of(summary_of(RATE_SWEEP | {1_000: (1, 9, 2)})))
    assert "Noise decided that: the lower rate of 1,000/s failed" in text


def test_a_rate_sweep_names_a_lower_rate_only_once_that_has_passed_sustained_load():
    failed = summary_of(RATE_SWEEP, sustained(2_000, 900))
    assert budget.recommendation(result_of(failed)).startswith("No rate is shown to pass")
    assert next_sustained_rate(failed) == ("tls", 1_000)
    passed = summary_of(RATE_SWEEP, sustained(2_000, 900), sustained(1_000))
    assert "Plan with 1,000 messages a second" in budget.recommendation(result_of(passed))
    assert (decide(failed).recommended, decide(passed).sustained_rate) == ((), 1_000)
    assert limits(passed) == limits(failed) == limits(summary_of(RATE_SWEEP))
    assert next_sustained_rate(passed) is None


def test_a_tighter_budget_for_a_stored_rate_sweep_names_a_lower_rate_without_a_promise():
    text = budget.recommendation(
        result_of(summary_of(RATE_SWEEP, sustained(2_000, 2))).asking(budget_s=0.0015)
    )
    assert "within 1.5 ms in short windows is 1,000 messages a second" in text
    assert "can hide a pause" in text


def test_sustained_load_that_passed_covers_the_lower_rates():
    summary = summary_of(RATE_SWEEP, sustained(2_000))
    assert "can hide a pause" not in budget.recommendation(result_of(summary).asking(1_000))
    assert "can hide a pause" in budget.recommendation(
        result_of(summary_of(RATE_SWEEP)).asking(1_000)
    )


def test_the_advice_calls_no_variant_within_a_budget_that_sustained_load_missed():
    rows = budget.advice(
        result_of(summary_of(ONE_RATE, sustained(1_000, 900))), 1_000, 5
    ).splitlines()[-3:]
    assert [row.split()[-1] for row in rows] == ["inconclusive", "over", "inconclusive"]


def test_a_pause_under_sustained_load_also_rules_out_higher_rates():
    summary = summary_of(RATE_SWEEP, sustained(1_000, 900))
    assert "TLS in the process (p99 900 ms)" in budget.recommendation(
        result_of(summary).asking(1_500)
    )


@pytest.mark.parametrize(("closed_rate", "highest"), [(4_100, "2,000"), (9_000, "4,000")])
def test_a_window_that_ends_late_is_overload_only_near_the_throughput(closed_rate, highest):
    def late(one):
        return one | {"seconds": 0.25} if one["rate_asked"] == 4_000 else one

    closed = window(NGINX, workload="custom", load="closed", count=closed_rate)
    summary = summary_of(RATE_SWEEP, closed, change=late, budget_s=None)
    assert limits(summary)["TLS at nginx"][0] == highest


@pytest.mark.parametrize(("rate", "is_valid"), [(1_000, False), (4_000, True)])
def test_a_rate_sweep_is_valid_although_its_top_rates_fail_or_lack_variants(rate, is_valid):
    def broken(one):
        failure = {"errors": {"ConnectionLost": 1}, "valid": False, "reasons": ["errors: 1"]}
        return one | failure if (one["variant"], one["rate_asked"]) == (NGINX, rate) else one

    summary = summary_of(RATE_SWEEP | {8_000: (30,)}, change=broken, ladder=True)
    assert (coverage.fault(summary) is None) == is_valid
    assert p99_rows(summary)[-1] == ["8,000/s", "30 ms", "-", "-"]


def test_full_load_decides_between_variants_that_all_fill_their_core():
    closed = [
        window(name, block, workload="custom", load="closed", costs={"broker": us})
        for block, (name, us) in itertools.product(range(6), {"tls": 9, NGINX: 7}.items())
    ]
    summary = summary_of(ONE_RATE, *closed, change=lambda one: one | {"server_busy_share": 0.99})
    assert budget.recommendation(result_of(summary)).startswith("Use TLS at nginx.")


def test_the_latency_chart_keeps_the_budget_and_the_sustained_load_in_view():
    summary = summary_of(RATE_SWEEP, sustained(2_000, 900), budget_s=1e-4)
    (panel,) = plots.latency(main_sweep(summary)).axes
    low, high = panel.get_ylim()
    assert low < 100 < 9e5 < high
    assert [100, 100] in [list(line.get_ydata()) for line in panel.lines]


@pytest.mark.parametrize(
    "names",
    [
        ["plain", "tls", "mtls", NGINX, "proxy-mtls:nginx", "proxy-sidecars:nginx"],
        [NGINX, "proxy-tls:haproxy", "proxy-tls:envoy", "edge"],
        ["direct", "ingress", "mesh"],
    ],
)
def test_each_curve_has_a_colour_of_its_own(names):
    assert len(set(style.distinct_colours(names).values())) == len(names)


def test_a_published_rate_sweep_replaces_only_its_own_section():
    summary = summary_of(RATE_SWEEP, sustained(2_000))
    summary.manifest["environment"]["commit"] = "0123456789"
    ((_, text),) = update_docs._sections_of_run(Path("new"), result_of(summary))
    assert text.startswith("<!-- ladder: new -->\nUse TLS in the process.")
    assert (
        dict(update_docs._charts_of_run(result_of(summary))).keys()
        == update_docs.SWEEP_CHARTS.keys()
    )


@pytest.mark.parametrize(
    ("checks", "said"),
    [
        ([(2_000, 1)], "Plan with 2,000 messages a second"),
        ([(2_000, 900), (1_000, 1)], "Plan with 1,000 messages a second"),
        ([(2_000, 900)], "No rate is shown to pass"),
    ],
)
def test_a_published_rate_sweep_names_no_rate_that_sustained_load_refuted(checks, said):
    summary = summary_of(RATE_SWEEP, *itertools.starmap(sustained, checks))
    summary.manifest["environment"]["commit"] = "0123456789"
    assert said in update_docs._sections_of_run(Path("new"), result_of(summary))[0][1]


@pytest.mark.parametrize(("shed", "highest"), [(0, 2_000), (4, 2_000), (5, 1_000), (340, 1_000)])
def test_a_rate_fails_if_over_one_request_in_100_is_shed_but_not_for_other_rejections(
    shed, highest
):
    def rejecting(one):
        return one | {"rejected": one["count"], "shed": shed * (one["rate_asked"] == 2_000)}

    assert decide(summary_of(RATE_SWEEP, change=rejecting)).capacity["tls"].rate == highest


@pytest.mark.parametrize("budget_s", [0.005, None])
def test_shedding_rules_a_variant_out_with_or_without_a_budget(budget_s):
    shedding = {"rejected": 170, "shed": 170}
    summary = summary_of(ONE_RATE, change=lambda one: one | shedding, budget_s=budget_s)
    assert decide(summary).recommended == ()
    assert "TLS in the process (sheds 85 %)" in budget.recommendation(result_of(summary))


def test_shed_and_slow_requests_use_up_the_budget_together():
    check = measured("tls", 5, 1_000, [1] * 994 + [900] * 6, seconds=20) | {"unbroken": True}
    for shed, recommended in ((60, ("tls",)), (120, ())):
        summary = summary_of(ONE_RATE, check | {"rejected": shed, "shed": shed})
        assert decide(summary).recommended == recommended


def test_without_a_budget_a_few_shed_requests_leave_the_p99_as_measured():
    check = measured("tls", 5, 1_000, [1] * 994 + [900] * 6, seconds=20) | {"unbroken": True}
    summary = summary_of(ONE_RATE, check | {"rejected": 120, "shed": 120}, budget_s=None)
    assert summary.scenes[0].of("tls").sustained.p99_us == pytest.approx(1_000, rel=0.01)


def test_the_shares_of_listed_rates_are_bounded_by_the_steps_between_them():
    found = decide(summary_of(RATE_SWEEP))
    nginx = found.capacity[NGINX]
    assert (nginx.rate, nginx.share, nginx.share_low, nginx.share_high) == (1_000, 0.5, 0.25, 1)
    assert (found.recommended, found.ruled_out[NGINX].cause) == (("tls",), "less capacity")


def costly(one):
    is_hit = (one["variant"], one["block"]) == ("tls", 3)
    return one | {"cpu_us": one["cpu_us"] | {"broker": 624}} if is_hit else one


@pytest.mark.parametrize("custom", [{"handler": None}, {"handler": None, "bodies_sha256": None}])
def test_the_cpu_time_of_an_echo_stays_a_geometric_mean_in_records_of_every_release(custom):
    tls = summary_of(ONE_RATE, change=costly, custom=custom).scenes[0].of("tls")
    assert tls.server_cpu_us.median == pytest.approx((24**5 * 624) ** (1 / 6))


def test_the_cpu_time_of_a_users_workload_includes_its_rare_costly_messages():
    tls = summary_of(ONE_RATE, change=costly).scenes[0].of("tls")
    assert (tls.server_cpu_us.median, tls.added_server_cpu_us.median) == pytest.approx((124, 104))


def stalling(blocks):
    """Return a disturbed window of TLS for each of these blocks, at each rate."""
    places = itertools.product(blocks, (1_000, 2_000))
    return [measured("tls", block, rate, [30] * 20) | DISTURBED for block, rate in places]


@pytest.mark.parametrize("blocks", [[0], range(6)])
@pytest.mark.parametrize("rate", [1_000, None])
def test_stalls_of_the_cheapest_variant_do_not_make_a_dearer_one_the_advice(blocks, rate):
    decision = decide(summary_of({**ONE_RATE, 2_000: (1, 1, 2)}, *stalling(blocks)), rate)
    assert (decision.recommended, {*decision.inconclusive}) == ((), {"tls", NGINX})
    assert not decision.ruled_out
    assert decision.evidence.to_sustain == [("tls", 1_000)]


@pytest.mark.parametrize("rate", [1_000, None])
def test_sustained_load_settles_what_stalls_left_open(rate):
    summary = summary_of({**ONE_RATE, 2_000: (1, 1, 2)}, *stalling(range(6)), sustained(1_000))
    assert decide(summary, rate).recommended == ("tls",)


def test_a_dearer_variant_is_the_advice_if_the_cheapest_clearly_misses_the_budget():
    assert decide(summary_of({1_000: (1, 9, 2)})).recommended == (NGINX,)


def test_a_dearer_variant_does_not_win_because_its_sustained_load_missed_the_pause():
    summary = summary_of(ONE_RATE, sustained(1_000, 900), sustained(1_000, name=NGINX))
    assert budget.recommendation(result_of(summary)).startswith("No recommendation: the cheapest")


@pytest.mark.parametrize("rates", [ONE_RATE, {500: (1, 1, 2), **ONE_RATE}])
def test_a_failed_sustained_load_does_not_promote_an_untested_variant_that_tied(rates, monkeypatch):
    monkeypatch.setitem(CPU_US, NGINX, CPU_US["tls"])
    assert decide(summary_of(rates)).recommended == ("tls", NGINX)
    decision = decide(summary_of(rates, sustained(1_000, 900)))
    assert (decision.recommended, decision.inconclusive[NGINX].cause) == ((), "no sustained load")


@pytest.mark.parametrize("handler", [None, {"name": "shop:setup"}])
@pytest.mark.parametrize("load", [{}, DISTURBED])
def test_a_busy_machine_names_a_local_database_only_for_the_users_server(handler, load):
    summary = summary_of(ONE_RATE, change=lambda one: one | load, custom={"handler": handler})
    assert ("local database" in " ".join(answer.of(result_of(summary)).notes)) == bool(
        handler and load
    )
