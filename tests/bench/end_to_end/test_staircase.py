"""`--rate auto`: the search on model servers with known capacities, and its answer."""

import json
import math
import pickle
import random
from dataclasses import FrozenInstanceError
from pathlib import Path

import pytest

from tests.support.bench_results import compared, result_of
from tests.support.bench_runs import manifest, window
from ztransport_bench import answer, load, measure, results
from ztransport_bench.cli import main
from ztransport_bench.host.errors import BenchError
from ztransport_bench.plan.planning import RATE_MAX, profile_of
from ztransport_bench.plan.settings import Settings
from ztransport_bench.record import Run, RunDirectory
from ztransport_bench.record.window import Window
from ztransport_bench.report import budget, json_document, page
from ztransport_bench.report.charts import plots
from ztransport_bench.report.format import words
from ztransport_bench.result import Result, evaluate
from ztransport_bench.run import capacity_search
from ztransport_bench.run import manifest as manifests
from ztransport_bench.run.calibration import Calibration
from ztransport_bench.stats import staircase_steps, statistics
from ztransport_bench.stats.sweep import main_sweep
from ztransport_bench.testbed.hosts import Hosts
from ztransport_bench.verdict.decision import decide

NGINX = "proxy-tls:nginx"
CAPACITIES = {"plain": 50_000, "tls": 40_000, "mtls": 40_000, NGINX: 10_000}
FOUND = Calibration(0.0005, {}, True, 0.0, least_rate=20_000)


def measured(name, block, rate, seconds, late=0, ms=50, **more):
    """A window in which `late` of 200 requests took `ms`, and the others 1 ms."""
    times = [10**6] * (200 - late) + [ms * 10**6] * late
    own = {"costs": {"broker": 1e5 / CAPACITIES[name]}, "latencies_ns": times, "count": 200}
    facts = {"rate_asked": rate, "generation": block, "seconds": seconds, "seconds_asked": seconds}
    return window(name, block, workload="custom", **own) | facts | more


def searched(capacities=CAPACITIES, seed=1, stalls=0.0, drift=0.0, blocks=6):
    """Search servers that are late above their capacity, on a machine that stalls and drifts."""
    given = {"pattern": "cluster", "rate": "auto", "p99": "10ms", "variant": [*capacities]}
    profile, noise, speed = profile_of(Settings(**given)), random.Random(seed), 1.0
    made = manifest(capacities, ["custom"], blocks=blocks, seed=seed) | {"p99_budget_s": 0.01}
    made["scenario"] |= {"ladder": True, "staircase_budget_s": 0.01}

    def offer(place, seconds):
        name, rate = place.cell.variant, place.cell.rate
        is_late = rate > speed * capacities[name] or noise.random() < stalls
        line = measured(name, place.block, rate, seconds, 100 * is_late, round=place.round)
        return Window.of(line)

    shared, plan = capacity_search.starting_rates(profile, "custom", FOUND, 1e5, offer, made)
    made["scenario"]["rates_asked"], windows = shared, []
    for block in range(blocks):
        speed *= noise.lognormvariate(0, drift)
        lines = [measured(name, block, rate, 0.2) for rate in shared for name in capacities]
        windows += map(Window.of, lines)
        search = capacity_search.Search(profile, "custom", made, **plan)
        for place, seconds in search.places(block, windows, math.inf):
            windows.append(offer(place, seconds).changed(staircase=True))
    return Run(Path("made"), made | {"complete": True}, [one.stored for one in windows])


def sustain(run, late=lambda _: 0, ms=50):
    """Add the sustained loads that the decision asks for, as a job does."""
    for _ in range(3):
        for name, rate in decide(statistics.summarise(run)).evidence.to_sustain[:1]:
            run.windows.append(measured(name, 5, rate, 20, late(rate), ms, unbroken=True))
    return statistics.summarise(run)


@pytest.mark.parametrize("seed", range(3))
def test_a_planted_share_is_found_although_the_machine_stalls_and_drifts(seed):
    found = decide(statistics.summarise(searched(seed=seed, stalls=0.05, drift=0.15)))
    plain, tls, mutual, nginx = found.capacity.values()
    assert (plain.share, plain.share_low, plain.share_high) == (1, 1, 1)
    assert [one.share for one in (tls, mutual, nginx)] == pytest.approx([0.8, 0.8, 0.2], abs=0.1)
    assert max(tls.share_low, mutual.share_low) < min(tls.share_high, mutual.share_high)
    assert found.recommended == ("tls",)
    assert {name: own.cause for name, own in found.ruled_out.items()} == {NGINX: "less capacity"}


def test_the_answer_leads_with_the_recommendation_and_plans_only_with_a_sustained_rate():
    run = searched()
    assert "Plan with" not in budget.recommendation(evaluate(run))
    summary = sustain(run, lambda rate: 10 * (rate > 20_000))
    found, text = decide(summary), budget.recommendation(result_of(summary))
    assert [part.split()[0] for part in text.split(". ")[:2]] == ["Use", "Plan"]
    assert 10_000 < found.sustained_rate < 20_000 < found.capacity["tls"].rate
    assert f"Plan with {found.sustained_rate:,.0f} messages a second" in text
    assert found.capacity == decide(statistics.summarise(searched())).capacity
    assert "% of plaintext's capacity" in page.render(Result(run, summary))


@pytest.mark.parametrize(("stalls", "is_tie"), [(0, True), (0.05, False)])
def test_a_share_is_no_measurable_cost_only_with_a_narrow_interval(stalls, is_tie):
    run = searched(CAPACITIES | {"tls": 50_000, "mtls": 25_000}, stalls=stalls)
    text = budget.recommendation(evaluate(run))
    assert ("no measurable cost" in text, "inconclusive" in text) == (is_tie, not is_tie)


def test_the_latency_chart_reaches_each_variants_capacity():
    summary = statistics.summarise(searched(blocks=2))
    (panel,) = plots.latency(main_sweep(summary)).axes
    ends = {line.get_label(): max(line.get_xdata()) for line in panel.lines}
    for name, capacity in decide(summary).capacity.items():
        assert ends[words.way(name)] >= capacity.rate


def test_there_is_no_rate_to_plan_with_if_sustained_load_always_fails():
    summary = sustain(searched(), lambda _: 10)
    assert (decide(summary).recommended, decide(summary).sustained_rate) == ((), None)
    assert "No rate to plan with was found, because sustained load failed" in budget.recommendation(
        result_of(summary)
    )


def test_a_variant_that_passes_no_rate_has_no_capacity():
    found = decide(statistics.summarise(searched(CAPACITIES | {"tls": 0}, blocks=2)))
    assert (found.capacity["tls"].rate, found.capacity["tls"].share) == (None, None)
    assert found.ruled_out["tls"].cause == "no rate passed"
    assert "tls" not in found.recommended


def test_a_report_with_another_budget_does_not_reuse_the_staircase():
    summary = statistics.summarise(searched(blocks=2))
    assert decide(summary, budget_s=0.005).capacity["tls"].rate == 8_000
    assert "followed a p99 of 10 ms: repeat the run" in budget.recommendation(
        result_of(summary).asking(budget_s=0.005)
    )


@pytest.mark.parametrize(
    ("late", "more", "cause"),
    [
        (2, {}, None),
        (3, {}, "p99"),
        (0, {"rejected": 200, "shed": 2}, None),
        (0, {"rejected": 3, "shed": 3}, "sheds"),
        (1, {"rejected": 2, "shed": 2}, "p99"),
        (0, {"errors": {"ConnectionLost": 3}}, "messages failed"),
        (0, {"errors": {"Unsent": 3}}, "overloaded"),
        (0, {"count": 0, "seconds": 0, "histograms": None}, "messages failed"),
        (
            3,
            {"client_busy_share": 0.99, "server_busy_share": 0.5},
            "the load generator fell behind",
        ),
    ],
)
def test_a_window_passes_if_at_most_one_request_in_100_is_late_lost_or_shed(late, more, cause):
    made = {"scenario": {"staircase_budget_s": 0.01}}
    assert (
        staircase_steps.judge_step(
            Window.of(measured("tls", 0, 800, 0.25, late) | more), made
        ).failure
        == cause
    )


def test_the_decision_is_one_immutable_value_in_json_and_in_the_answer(tmp_path, capsys):
    run = searched(blocks=2)
    sustain(run)
    record = RunDirectory.create(tmp_path, run.manifest)
    for one in run.windows:
        record.append(one)
    assert main(["report", str(tmp_path), "--json"]) == 0
    shown, found = json.loads(capsys.readouterr().out)["decision"], answer(load(tmp_path)).decision
    assert shown == json.loads(json.dumps(json_document.decision(found), allow_nan=False))
    assert shown["capacity"]["tls"].keys() == {"rate", "share", "share_low", "share_high"}
    assert pickle.loads(pickle.dumps(found)) == found
    with pytest.raises(TypeError, match="cannot be changed"):
        found.capacity["tls"] = None
    with pytest.raises(FrozenInstanceError):
        found.recommended = ()
    (row,) = (one for one in results(load(tmp_path)) if one["unbroken_seconds"])
    assert row["offered_rate"] == found.sustained_rate
    assert not any(load(tmp_path).where(staircase=True)["counts"])


def test_json_has_the_sustained_load_at_a_rate_that_no_other_variant_had():
    summary = sustain(searched(blocks=2))
    scenes, rate = json_document.of(result_of(summary))["scenes"], decide(summary).sustained_rate
    found = [
        (one["rate"], own["variant"]) for one in scenes for own in one["costs"] if own["unbroken"]
    ]
    assert found == [(rate, "tls")]
    assert [one["rate"] for one in scenes] == sorted([rate, *(one.rate for one in summary.scenes)])


@pytest.mark.parametrize(("pauses", "regressions"), [(False, 0), (True, 1)])
def test_compare_finds_a_new_pause_but_not_a_slower_machine_near_its_capacity(pauses, regressions):
    before = searched(blocks=2)
    after = searched({name: 0.7 * own for name, own in CAPACITIES.items()}, seed=2, blocks=2)
    sustain(before)
    sustain(after, lambda rate: 10 * (pauses or rate > 14_000), ms=900)
    found = compared(before, after, metrics=["p99"])
    assert (min(1, len(found.regressions)), found.faults) == (regressions, [])
    assert found.tables[0][0].startswith("capacity in short windows")


@pytest.mark.parametrize(
    ("most", "rates"),
    [
        (9_000, [1_000, 2_000, 4_000, 8_000]),
        (70_000, [1_000, 4_000, 16_000, 64_000]),
        (600, [125, 250, 500]),
    ],
)
def test_the_variants_share_a_few_rates_that_other_runs_have_too(most, rates):
    assert capacity_search.shared_rates(most) == rates


@pytest.mark.parametrize(("peak", "lowest_of_0_6_0"), [(480, 180), (950, 350), (1_900, 710)])
def test_a_slow_server_shares_a_rate_with_its_rate_sweep_of_0_6_0(peak, lowest_of_0_6_0):
    profile = profile_of(Settings(rate="auto", p99="10ms", variant="tls", size=64))

    def offer(place, seconds):
        rate = place.cell.rate
        return Window.of(measured("tls", 0, rate, seconds, 100 * (rate >= peak)))

    made = {"scenario": {"staircase_budget_s": 0.01}}
    shared, _ = capacity_search.starting_rates(profile, "custom", FOUND, peak, offer, made)
    assert lowest_of_0_6_0 <= shared[-1] < peak


def test_the_search_ends_even_if_nothing_fails():
    assert RATE_MAX / 2 < capacity_search._highest_passing(1_000, lambda _: True) <= RATE_MAX


@pytest.mark.parametrize(
    ("given", "message"),
    [
        ({"rate": ["auto", 500]}, "give it alone"),
        ({"rate": "auto", "target": "own=zt://127.0.0.1:1?cluster=c"}, "give --capacity too"),
    ],
)
def test_auto_is_refused_with_other_rates_and_for_a_target_without_capacity(given, message):
    with pytest.raises(BenchError, match=message):
        profile_of(Settings(**given))


@pytest.mark.slow
def test_a_search_records_its_rates_and_resumes_only_with_the_same_budget(tmp_path):
    given = {"rate": "auto", "variant": "tls", "blocks": 1, "in_flight": 4, "seconds": 0.2}
    run = measure(**given, size="16KiB", directory=tmp_path).run
    offered = [one.rate for one in statistics.measured(run) if one.rate]
    assert offered == run.manifest["scenario"]["rates_asked"]
    assert sum("staircase" in one for one in run.windows) >= capacity_search.ROUNDS_MIN
    assert run.windows[-1]["unbroken"]
    assert all(one["schema_version"] == 1 for one in run.windows)

    def differs(**more):
        profile = profile_of(Settings(**given, size="16KiB", **more))
        again = manifests.planned(profile, Hosts.local(), None, "again")
        return manifests.differs(run.manifest | {"complete": False}, again)

    assert differs() is None
    assert "(--p99)" in differs(p99="5ms")
