"""`bench compare` fails for regressions and broken variants, but not for the machine's drift."""

import random
from dataclasses import replace
from pathlib import Path

import pytest

import ztransport
from tests.support import commands
from tests.support.bench_results import compared
from tests.support.bench_runs import SWEPT, WORKLOADS, encoded, manifest, swept, window, write_run
from ztransport_bench import measure
from ztransport_bench.host.processes import BenchError
from ztransport_bench.record import Run, open_run
from ztransport_bench.record.histograms import decoded
from ztransport_bench.report import compare, page
from ztransport_bench.stats import statistics
from ztransport_bench.stats.intervals import Estimate


@pytest.fixture(scope="module")
def record(tmp_path_factory):
    return swept(tmp_path_factory.mktemp("runs") / "run")


def bench(*words):
    return commands.ztransport("bench", *words)


def test_compare_exits_with_1_only_for_a_slowdown_beyond_the_threshold(record, tmp_path):
    arm = {"cpu_model": "Arm Neoverse V1", "architecture": "aarch64"}
    slower = swept(tmp_path / "run", SWEPT | {"tls": 6.0}, environment=arm)
    a, b = open_run(record), open_run(slower)
    assert [(one.variant, one.metric) for one in compared(a, b, 10).regressions] == [
        ("tls", "throughput")
    ]
    assert not compared(a, b, "20%").regressions
    assert not compared(b, a, 0).regressions
    assert {one.metric for one in compared(a, b, 10, ["p50"]).regressions} == {"p50"}
    beside = compared(a, b)
    assert (beside.regressions, "regression" in str(beside).lower()) == ([], False)
    assert beside.tables[0][1].headers[1:] == ["A", "vs plaintext", "B", "vs plaintext"]
    assert "The machines differ" in compared(a, b, 10).verdict
    done = bench("compare", record, slower, "--threshold=10", "--html", tmp_path / "both.html")
    assert done.returncode == 1
    for shown in (done.stdout, (tmp_path / "both.html").read_text()):
        assert "Arm Neoverse V1 (aarch64)" in shown
        assert "1 regression beyond the threshold of 10 %." in shown


def test_comparing_runs_without_a_common_workload_or_with_a_bad_threshold_is_an_error(
    record, tmp_path
):
    other = open_run(write_run(tmp_path / "run", blocks=1, workloads=WORKLOADS[:1]))
    with pytest.raises(BenchError, match="no workload and variant in common"):
        compared(open_run(record), other)
    with pytest.raises(BenchError, match="--threshold nan: give a percentage"):
        compared(other, other, "nan")


def run_of(speed=1.0, cost=1.0, *, computes=True, build="a", seed=0):
    """Make a run on a machine of relative `speed`, whose handler has the relative `cost`.

    The handler spends that time on the CPU if `computes` is true, and otherwise waits.
    """
    source, windows = random.Random(seed), []
    for block in range(12):
        pace = speed * source.lognormvariate(0, 0.1)
        own = (pace if computes else 1) / cost
        for name, factor, cores in (("reference", pace, 1), ("tls", own, 1 if computes else 0.01)):
            count = round(50_000 * factor * source.lognormvariate(0, 0.02))
            costs = {"broker": 1e6 * cores / count}
            one = window(name, block, load="closed", count=count, costs=costs)
            windows.append(one | {"generation": block})
    made = manifest(["tls"], WORKLOADS[:1]) | {"complete": True}
    made["scenario"]["reference"], made["environment"]["library_sha256"] = {"window": 1}, build
    return Run(Path("made"), made, windows)


@pytest.mark.parametrize("computes", [True, False])
@pytest.mark.parametrize("speed", [0.7, 1.0, 1.4])
def test_a_change_in_the_machines_speed_is_no_regression(computes, speed):
    found = compared(run_of(computes=computes), run_of(speed, computes=computes, seed=1))
    assert (found.regressions, found.doubts, found.faults) == ([], [], [])


@pytest.mark.parametrize(
    ("computes", "speed"), [(True, 0.7), (True, 1), (False, 0.7), (False, 1.4)]
)
def test_a_slower_handler_is_a_regression(computes, speed):
    found = compared(run_of(computes=computes), run_of(speed, 1.15, computes=computes))
    assert len(found.regressions) == 1


@pytest.mark.parametrize("cost", [1.4, 1.5])
def test_a_loss_that_is_mostly_the_correction_for_drift_asks_to_measure_again(cost):
    found = compared(run_of(), run_of(1.4, cost))
    assert (found.regressions, found.faults) == ([], [])
    assert found.verdict.endswith("can explain that: measure again.")


@pytest.mark.parametrize(
    ("speed", "cost", "doubts"), [(0.77, 1.08, 1), (1, 1.08, 0), (0.72, 0.9, 0)]
)
def test_a_loss_that_only_the_correction_keeps_within_the_threshold_asks_to_measure_again(
    speed, cost, doubts
):
    found = compared(run_of(), run_of(speed, cost))
    assert (found.regressions, found.faults, len(found.doubts)) == ([], [], doubts)


@pytest.mark.parametrize(("noise", "is_unsure"), [(0.0, False), (0.15, True)])
def test_a_pass_says_if_its_interval_holds_a_loss_beyond_the_threshold(noise, is_unsure):
    after = run_of(seed=1)
    for one in after.windows:
        if one["variant"] == "tls":
            one["count"] = round(one["count"] * (1 + noise) ** (2 if one["block"] % 2 else -2))
    found = compared(run_of(), after)
    assert (found.regressions, found.doubts, found.faults) == ([], [], [])
    assert (found.changes[0].ratio.low < 0.9) == is_unsure
    assert ("too wide to rule out a loss of 1" in found.verdict) == is_unsure


def test_a_barely_significant_loss_counts_alone_but_not_as_one_of_many_figures():
    change = compare.Change("", "tls", "throughput", 100, 85, Estimate(0.85, 0.74, 0.98, 12, 12))
    assert [change.is_confirmed(0.1, among) for among in (1, 36)] == [True, False]


@pytest.mark.parametrize(
    ("is_plateau", "handler", "cost", "regressions"),
    [(False, True, 9, 0), (True, False, 1.2, 0), (True, False, 2, 1), (True, True, 1.2, 1)],
)
def test_a_loss_that_another_concurrency_can_explain_is_no_regression(
    is_plateau, handler, cost, regressions
):
    runs = run_of(0.5), run_of(0.5, cost)
    for run, in_flight in zip(runs, (64, 256), strict=True):
        run.windows[:] = [one | {"in_flight": in_flight} for one in run.windows]
        run.manifest["scenario"]["calibration"] = {WORKLOADS[0]: {"is_plateau": is_plateau}}
        run.manifest["scenario"]["custom"] = {"handler": handler and {"name": "shop:handle"}}
    found = compared(*runs)
    assert len(found.regressions) == regressions
    assert regressions or "different concurrencies" in found.verdict
    assert found.result == ("failed" if regressions else "inconclusive")


def test_a_slower_build_of_the_library_is_a_regression_and_not_attributed_to_machine_drift():
    found = compared(run_of(), run_of(0.7, build="b", seed=1))
    assert found.regressions
    assert "different builds" in found.method


def test_a_record_without_a_machine_speed_reference_is_compared_without_drift_correction():
    older = run_of()
    del older.manifest["scenario"]["reference"]
    assert compared(older, run_of(0.7, seed=1)).regressions


BROKEN = {"count": 0, "valid": False, "reasons": ["errors: ConnectionLost 1"]}


@pytest.mark.parametrize(
    ("change", "fault"),
    [
        (lambda _: None, "is missing"),
        (lambda one: one | BROKEN, "is broken (0 of 6 blocks count)"),
        (lambda one: None if one["block"] else one, "has too few blocks (1)"),
        (lambda one: one | {"rejected": one["count"]}, "rejects 100 % of the messages"),
        (lambda one: one | {"errors": {"UNAVAILABLE": 10}}, "has 60 failed messages"),
    ],
)
def test_compare_fails_if_a_variant_is_missing_or_broken_in_the_new_run(record, change, fault):
    before = open_run(record)
    windows = (change(one) if one["variant"] == "tls" else one for one in before.windows)
    found = compared(before, replace(before, windows=list(filter(None, windows))))
    assert found.faults
    assert all(one.startswith(f"TLS in the process {fault}") for one in found.faults)
    is_unmeasured = fault.startswith(("is missing", "has too few"))
    assert found.result == ("inconclusive" if is_unmeasured else "failed")


def test_compare_fails_on_unfinished_messages_unless_the_variant_was_overloaded_before(record):
    before = open_run(record)
    windows = [
        one | {"errors": {"Unanswered": 5}} if one["rate_asked"] == 110_000 else one
        for one in before.windows
    ]
    faults = " ".join(compared(before, replace(before, windows=windows)).faults)
    assert "TLS in the process has 30 unfinished messages" in faults
    assert "nginx" not in faults


@pytest.mark.parametrize(
    ("rate", "error", "fault"),
    [
        (9_900, "UNAVAILABLE", "has 30 failed messages"),
        (9_900, "Unanswered", "has 30 unfinished messages"),
        (120_000, "UNAVAILABLE", "has 30 failed messages"),
        (120_000, "Unanswered", None),
    ],
)
def test_compare_fails_on_messages_lost_at_a_rate_of_its_own_unless_it_is_an_overload(
    record, tmp_path, rate, error, fault
):
    after = open_run(swept(tmp_path / "run", rates=[rate]))
    for one in after.windows:
        one["errors"] = {error: 5} if one["variant"] == "tls" and one["rate_asked"] else {}
    found = [one.partition(" (")[0] for one in compared(open_run(record), after).faults]
    assert found == ([f"TLS in the process {fault}"] if fault else [])


def test_a_loss_that_too_few_blocks_cannot_confirm_asks_to_measure_again():
    runs = run_of(), run_of(cost=2)
    for run in runs:
        del run.windows[4:]
        run.windows[-1]["count"] *= 2
    found = compared(*runs)
    assert (found.regressions, len(found.doubts)) == ([], 1)


def test_compare_fails_if_the_new_run_has_no_windows(record):
    before = open_run(record)
    assert compared(before, replace(before, windows=[])).faults == [f"{WORKLOADS[1]} is missing"]


def test_compare_exits_with_3_if_a_variant_is_missing(record, tmp_path):
    done = bench("compare", record, swept(tmp_path / "run", {"plain": 4.0}))
    assert (done.returncode, "B fails" in done.stdout) == (3, True)


@pytest.mark.parametrize("gate", ["--threshold=10", "--metric=cpu"])
@pytest.mark.parametrize(
    "facts",
    [{}, {"blocks": 1}, {"environment": {"cpu_model": "another"}, "blocks": 1}],
    ids=["the same record", "one block", "another machine"],
)
def test_only_a_gate_exits_with_3_if_it_cannot_tell(tmp_path, facts, gate):
    a = swept(tmp_path / "a", blocks=facts.get("blocks", 6))
    b = swept(tmp_path / "b", begun_at="2026-11-23T10:00:00Z", **facts) if facts else a
    done = bench("compare", a, b, gate)
    assert (bench("compare", a, b).returncode, done.returncode) == (0, 3)
    assert "No regression" not in done.stdout


def test_a_gate_without_a_figure_in_common_exits_with_3(record, tmp_path):
    other = write_run(tmp_path / "run", blocks=1, workloads=WORKLOADS[:1])
    codes = [bench("compare", record, other, *gate).returncode for gate in ([], ["--threshold=5"])]
    assert codes == [2, 3]


def test_a_gate_passes_only_what_its_intervals_rule_out():
    unfinished, hiding = run_of(seed=1), at_a_rate(1.1, cost=0.7)
    unfinished.manifest["complete"] = False
    hiding.manifest["environment"] |= {"machine": {"hides_interrupt_time": True}, "kernel": "el9"}
    assert compared(run_of(), run_of(seed=1), 10).result == "passed"
    assert compared(run_of(), run_of(seed=1), 0.1).result == "inconclusive"
    assert compared(run_of(), unfinished, 10).result == "inconclusive"
    for runs in (at_a_rate(), hiding), (hiding, at_a_rate()):
        found = compared(*runs, 10, ["cpu"])
        assert found.result == "inconclusive"
        assert "only one kernel counts interrupts" in found.verdict
        assert not compared(*runs).is_gated


def test_p99_is_compared_from_merged_windows_if_no_single_window_has_enough_samples(record):
    found = compared(open_run(record), open_run(record), metrics=["p99"])
    assert "p99" in {one.metric for one in found.changes}
    assert (found.regressions, found.faults) == ([], [])


def with_sustained_load(record, ms, variant="tls", **more):
    run = open_run(record)
    times = {"latencies_ns": [ms * 10**6] * 100, "workload": WORKLOADS[1]}
    check = window(variant, 5, **times) | {"rate_asked": 10_000, "unbroken": True} | more
    return replace(run, windows=[*run.windows, check])


STALLED = {"response": encoded([90 * 10**6]), "service": None, "send_delay": encoded([60 * 10**6])}


@pytest.mark.parametrize(
    ("ms", "more", "regressions", "doubts"),
    [
        (3, {}, 0, 0),
        (5, {}, 0, 1),
        (10, {}, 0, 1),
        (30, {}, 1, 0),
        (30, {"valid": False, "reasons": ["steal: much"]}, 0, 1),
        (90, {"histograms": STALLED}, 0, 1),
        (900, {"valid": False, "reasons": ["steal: much"]}, 1, 0),
        (900, {"variant": "mtls"}, 1, 0),
    ],
)
def test_the_p99_of_sustained_load_fails_only_beyond_what_noise_explains(
    record, ms, more, regressions, doubts
):
    before, after = with_sustained_load(record, 3), with_sustained_load(record, ms, **more)
    found = compared(before, after, metrics=["p99"])
    assert (len(found.regressions), len(found.doubts), found.faults) == (regressions, doubts, [])
    assert not compared(after, before, metrics=["p99"]).regressions
    assert not compared(before, after).regressions


@pytest.mark.parametrize(
    ("reasons", "delay_us", "fails"), [([], 0, True), ([], 900, False), (["steal: much"], 0, False)]
)
def test_a_p99_that_the_stalls_of_the_new_runs_machine_explain_is_no_regression(
    record, tmp_path, reasons, delay_us, fails
):
    after = open_run(swept(tmp_path / "run", SWEPT | {"tls": 7.0}))
    for one in after.windows:
        one |= {"valid": not reasons, "reasons": reasons}
        one["histograms"]["send_delay"] = encoded([1_000 * delay_us] * 200)
    found = compared(open_run(record), after, metrics=["p99"])
    assert (bool(found.regressions), bool(found.doubts)) == (fails, not fails)


def test_a_rate_that_a_stored_rate_sweep_did_not_offer_a_variant_is_not_missing(record):
    before, after = open_run(record), open_run(record)
    after.windows[:] = [
        one for one in after.windows if (one["variant"], one["rate_asked"]) != ("mtls", 110_000)
    ]
    after.manifest["scenario"]["ceilings"] = {WORKLOADS[1]: {"mtls": 20_000}}
    assert compared(before, after).faults == []


def test_runs_on_different_processors_show_what_each_variant_adds_on_both(record, tmp_path):
    arm = {"cpu_model": "Arm Neoverse V1", "architecture": "aarch64"}
    other = swept(tmp_path / "run", SWEPT | {"tls": 7.0}, environment=arm)
    for threshold in (None, 10):
        found = compared(open_run(record), open_run(other), threshold)
        (grid,) = (grid for title, grid in found.tables if "server CPU time" in title)
        (tls,) = (row for row in grid.rows if row[0] == "TLS in the process")
        assert [float(cell.split()[0]) for cell in tls[1:]] == pytest.approx(
            [1, 3, 20, 60], rel=0.05
        )
    assert tls[2] in page.build_comparison(tmp_path / "both.html", found).read_text()


def test_other_programs_that_take_the_cores_cause_no_regression():
    runs = run_of(), run_of(0.5, seed=1)
    for one in runs[0].windows + runs[1].windows:
        one["cpu_us"]["broker"] *= 0.4
    assert compared(*runs).regressions == []


def at_a_rate(closed_speed=1.0, open_speed=1.0, cost=1.0, *, has_echo=True):
    """Make a run on a machine whose closed and open loops have different speeds."""
    run, noise = run_of(closed_speed, cost), random.Random(closed_speed)
    costs = {"tls": 200 * cost} | ({"reference": 100} if has_echo else {})
    for block in range(12):
        for name, base in costs.items():
            us = base / open_speed * noise.lognormvariate(0, 0.03)
            own = {"costs": {"broker": us}, "latencies_ns": [round(2e3 * us)] * 100, "count": 1_000}
            run.windows.append(
                window(name, block, **own) | {"rate_asked": 1_000, "generation": block}
            )
    return run


@pytest.mark.parametrize("metric", ["cpu", "p50", "p99"])
@pytest.mark.parametrize("speeds", [(0.55, 0.9), (1.4, 0.85), (1, 0.7), (1, 1.2)])
def test_figures_at_a_rate_are_corrected_by_the_echo_at_that_rate(metric, speeds):
    for cost, regressions in ((1, 0), (1.43, 1)):
        found = compared(at_a_rate(), at_a_rate(*speeds, cost), metrics=[metric])
        assert (len(found.regressions), found.doubts) == (regressions, [])


@pytest.mark.parametrize(("open_speed", "cost"), [(0.55, 1), (0.9, 1.43)])
def test_without_that_echo_the_ratio_is_the_measured_one_and_says_so(open_speed, cost):
    found = compared(at_a_rate(has_echo=False), at_a_rate(0.55, open_speed, cost), 10, ["cpu"])
    (change,) = found.regressions
    assert change.ratio.median == pytest.approx(cost / open_speed, rel=0.03)
    assert "REGRESSION, uncorrected" in str(found)


def test_a_single_window_of_the_echo_corrects_nothing():
    a, b = at_a_rate(), at_a_rate(open_speed=0.8, cost=1.05)
    for run in (a, b):
        run.windows[:] = [one for one in run.windows if one["block"] == 0]
    with_echo = compared(a, b)
    a.windows[:] = [
        one for one in a.windows if (one["variant"], one["load"]) != ("reference", "open")
    ]
    assert with_echo.changes == compared(a, b).changes


def test_an_echo_of_larger_messages_does_not_hide_their_cost():
    larger = at_a_rate(open_speed=0.5)
    larger.manifest["scenario"]["custom"] = {"payload_bytes": 65_536}
    assert compared(at_a_rate(), larger, metrics=["cpu"]).regressions


def assert_ran_in_a_cluster(run):
    """The handler ran under Trio behind a gateway, at the user's size and rates."""
    custom = run.manifest["scenario"]["custom"]
    assert (custom["payload_bytes"], custom["handler"]["loop"]) == (1024, "trio")
    assert [one["security"] for one in run.manifest["cluster_hops"]["tls"]] == ["tls", "tls"]
    own = [one.stored for one in statistics.measured(run)]
    assert {one["rate_asked"] for one in own} == {None, 100, 200}
    assert all(one["cpu_us"]["gateway"] and one["cpu_us"]["broker"] for one in own)


@pytest.mark.sample("cluster")
@pytest.mark.slow
@pytest.mark.parametrize("pattern", ["request", "cluster", "cluster-publish"])
def test_the_echo_at_a_rate_has_the_workloads_path_but_not_its_handler(pattern, tmp_path):
    async def reject(_):
        raise ztransport.Rejected(404, "no such order")

    short = {"blocks": 1, "seconds": 0.3, "in_flight": 2, "connections": 2, "rate": [100, 200]}
    given = {"handler": reject, "size": "1KiB", "variant": "tls", "rtt": "4ms"}
    runs = measure(pattern=pattern, directory=tmp_path, **given, **short)
    if pattern == "cluster":
        assert_ran_in_a_cluster(runs.run)
    echoes = [
        one for one in runs.run.windows if one["variant"] == "reference" and one["rate_asked"]
    ]
    assert {one["rate_asked"] for one in echoes} == {100, 200}
    for one in echoes:
        assert (one["rejected"], one["errors"], one["negotiated"]) == (0, {}, None)
        assert bool(one["cpu_us"]["gateway"]) == pattern.startswith("cluster")
        assert decoded(one, "response").value_at(0) > 4e6
