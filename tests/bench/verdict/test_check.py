"""`--check` passes only what a run has shown, and its last line gives the reason."""

import json
import shutil

import pytest

from tests.support.bench_budgets import (
    CPU_US,
    DISTURBED,
    NGINX,
    ONE_RATE,
    RATE_SWEEP,
    measured,
    run_of,
    summary_of,
    sustained,
)
from tests.support.bench_results import result_of
from tests.support.tree import ROOT
from ztransport_bench import cli
from ztransport_bench.report import answer, check_line
from ztransport_bench.result import evaluate
from ztransport_bench.stats import terms
from ztransport_bench.verdict import outcomes

TARGETS = {"targets": [{"name": "plain"}, {"name": "tls"}]}


def line_of(*arguments, facts=None, **options):
    summary = summary_of(*arguments, **options)
    summary.manifest.update(facts or {})
    return check_line.of(result_of(summary))


def verdict_of(*arguments, **options):
    """Return a check's result, and the cause that it gives for each variant."""
    check = result_of(summary_of(*arguments, **options)).check
    return check.result, {name: reason and reason.cause for name, reason in check.variants.items()}


def test_one_encrypted_variant_within_the_budget_passes():
    assert verdict_of({1_000: (1, 1, 9)}, sustained(1_000)) == ("passed", {"tls": None})


def test_plaintext_within_the_budget_does_not_stand_in_for_encryption():
    assert line_of({1_000: (1, 9, 9)}).startswith("Check failed: TLS in the process (p99 9.0 ms)")
    skipped = {"skipped": {NGINX: "it is not installed"}}
    assert line_of({1_000: (1,)}, facts=skipped).startswith("Check cannot tell: TLS at nginx")


def test_a_pause_under_sustained_load_fails_although_the_other_variants_had_no_such_load():
    assert verdict_of(ONE_RATE, sustained(1_000, 19)) == ("failed", {"tls": terms.P99})


def test_a_busy_machine_is_no_excuse_for_a_server_that_needs_several_cores():
    load = sustained(1_000, 19)
    load["cpu_us"] = load["cpu_us"] | {"broker": 8_000}
    line = line_of(ONE_RATE, load, change=lambda one: one | DISTURBED)
    assert line.endswith("A message took 8.0 ms of server CPU time.")
    assert "not quiet" not in line


def test_too_few_blocks_cannot_tell():
    result, causes = verdict_of(ONE_RATE, change=lambda one: one | {"block": 0})
    assert (result, causes["tls"]) == ("inconclusive", terms.FEW_BLOCKS)


def test_an_unfinished_run_cannot_tell():
    line = line_of(ONE_RATE, sustained(1_000), facts={"complete": False})
    assert line.startswith("Check cannot tell: the run is not finished")


def test_failed_messages_fail_even_in_a_variant_that_is_not_recommended():
    def lose(one):
        return one | {"errors": {"UNAVAILABLE": 1}} if one["variant"] == NGINX else one

    assert verdict_of(ONE_RATE, sustained(1_000), change=lose) == ("failed", {NGINX: terms.FAILED})


@pytest.mark.parametrize("budget_s", [None, 0.005])
@pytest.mark.parametrize("rates", [ONE_RATE, RATE_SWEEP, {1_000: (1,)}])
def test_rejections_alone_fail(rates, budget_s):
    run = run_of(rates, change=lambda one: one | {"rejected": one["count"]}, budget_s=budget_s)
    result = evaluate(run)
    assert (result.check.result, result.check.basis) == ("failed", outcomes.REJECTIONS)
    assert result.main.rejected_share == 1


@pytest.mark.parametrize("rates", [[1_000], [1_000, 2_000]])
@pytest.mark.parametrize(("slow_ms", "result"), [(1, "passed"), (19, "failed")])
def test_plaintext_alone_is_judged_by_its_rate_and_budget(rates, slow_ms, result):
    loads = (sustained(rate, slow_ms, "plain") for rate in rates)
    assert line_of(dict.fromkeys(rates, (1,)), *loads).startswith(f"Check {result}: plaintext")


@pytest.mark.parametrize(("slow_ms", "result"), [(1, "passed"), (19, "failed")])
def test_every_running_endpoint_must_meet_the_budget(slow_ms, result):
    loads = sustained(1_000, slow_ms, "plain"), sustained(1_000)
    assert line_of({1_000: (1, 1)}, *loads, **TARGETS).startswith(f"Check {result}: ")


def test_a_pass_states_the_length_of_its_sustained_load():
    load = sustained(1_000) | {"seconds": 38, "seconds_asked": 38}
    assert line_of({1_000: (1, 1)}, load).endswith(", in 38 s of sustained load.")


def test_a_pass_of_several_endpoints_states_their_shortest_sustained_load():
    loads = sustained(1_000, 1, "plain") | {"seconds": 6, "seconds_asked": 6}, sustained(1_000)
    line = line_of({1_000: (1, 1)}, *loads, **TARGETS)
    assert line.endswith(", in at least 6 s of sustained load.")


@pytest.mark.parametrize("name", ["pair", "rejections", "record"])
def test_only_the_flag_changes_the_exit_code_and_json_stays_json(name, tmp_path, capsys):
    record = shutil.copytree(ROOT / "tests/compat/stored-0.10.0" / name, tmp_path / name)
    assert cli.main(["report", str(record), "--json", "--check"]) == 1
    printed = capsys.readouterr()
    assert "decision" in json.loads(printed.out)
    assert printed.err.startswith("Check failed: ")
    assert cli.main(["report", str(record), "--json"]) == 0


def test_one_endpoint_that_cannot_tell_keeps_the_others_from_passing():
    def slow_once(one):
        is_slow = (one["variant"], one["block"]) == ("plain", 0)
        return measured("plain", 0, 1_000, [9] * 200) if is_slow else one

    line = line_of({1_000: (1, 1)}, sustained(1_000), change=slow_once, **TARGETS)
    assert line.startswith("Check cannot tell: ")


@pytest.mark.parametrize(
    ("more", "result"),
    [({}, "passed"), ({"shed": 100}, "failed"), ({"errors": {"UNAVAILABLE": 1}}, "failed")],
)
def test_the_continuation_of_a_sustained_load_counts_with_it(more, result):
    following = measured("tls", 5, 1_000, [1] * 200) | more
    load = sustained(1_000) | {"shed": 150, "continuations": [following]}
    assert line_of(ONE_RATE, load).startswith(f"Check {result}")


@pytest.mark.parametrize(("silent_s", "result"), [(1.9, "failed"), (0.001, "passed")])
def test_a_pause_that_begins_as_a_window_ends_counts_and_a_slow_call_does_not(silent_s, result):
    load = measured("tls", 5, 1_000, [1] * 19_998 + [2_000] * 2, seconds=20)
    load |= {"unbroken": True, "seconds": 22, "silent_s": silent_s}
    assert line_of(ONE_RATE, load).startswith(f"Check {result}")


@pytest.mark.parametrize("rates", [ONE_RATE, {**ONE_RATE, 2_000: (1, 1, 2)}])
def test_a_target_that_has_answered_no_call_is_not_advised_and_passes_no_check(rates):
    summary = summary_of(
        rates,
        change=lambda window: window | {"is_answered": window["variant"] != "plain"},
        targets=[{"name": name, "pids": [7]} for name in CPU_US],
    )
    result = result_of(summary)
    assert result.main.recommended == ("tls",)
    assert result.main.inconclusive["plain"].cause == "no call was answered or acknowledged"
    assert result.check.result == "inconclusive"


@pytest.mark.parametrize("rates", [ONE_RATE, {1_000: (1, 1), 2_000: (1, 1)}])
@pytest.mark.parametrize(
    ("count", "result"), [(46, "cannot tell"), (299, "cannot tell"), (300, "passed")]
)
def test_a_budget_is_confirmed_only_by_300_messages_of_sustained_load(rates, count, result):
    rate = max(rates)
    load = measured("tls", 5, rate, [1] * count, seconds=count / rate) | {"unbroken": True}
    line = line_of(rates, load)
    assert line.startswith(f"Check {result}: ")
    assert ("too few samples" in line) == (count < 300)


KILLED = {
    "variant": "tls",
    "cause": "broker was ended by SIGKILL",
    "is_users": False,
    "is_before": False,
}


@pytest.mark.parametrize("is_sustained", [True, False])
@pytest.mark.parametrize(
    ("errors", "reasons", "state"),
    [
        ({"ConnectionLost": 7, "Unsent": 540}, [], "not measured"),
        ({"UNAVAILABLE": 7, "Unanswered": 540}, [], "not measured"),
        ({"Unsent": 540}, [KILLED["cause"]], "not measured"),
        ({"Unsent": 540}, [], "overloaded"),
    ],
)
def test_a_killed_server_fails_and_is_not_called_overloaded(errors, reasons, state, is_sustained):
    last = sustained(1_000) if is_sustained else measured("tls", 5, 1_000, [1] * 200)
    run = run_of({1_000: (1, 1)}, last | {"errors": errors, "reasons": reasons})
    run.manifest["crashes"] = [KILLED] * len(reasons)
    result = evaluate(run)
    assert result.summary.scenes[0].of("tls").state == state
    assert ("overloaded" in str(answer.of(result))) == (state == "overloaded")
    assert result.check.result == "failed"


def targets_of(*schemes):
    named = zip(CPU_US, schemes, strict=False)
    return [{"name": name, "url": f"{scheme}://127.0.0.1:1", "pids": [1]} for name, scheme in named]


@pytest.mark.parametrize(
    ("schemes", "recommended"),
    [
        (("zt", "zts"), "tls"),
        (("grpc", "grpcs"), "tls"),
        (("zt", "zt"), "plain"),
        (("zts", "zts"), "plain"),
    ],
)
@pytest.mark.parametrize("rates", [{1_000: (1, 1)}, {1_000: (1, 1), 2_000: (1, 9)}])
def test_a_cheaper_target_in_plaintext_is_only_the_baseline_of_an_encrypted_one(
    schemes, recommended, rates
):
    loads = sustained(max(rates), 1, "plain"), sustained(1_000)
    result = evaluate(run_of(rates, *loads, targets=targets_of(*schemes)))
    assert (result.main.recommended, result.check.result) == ((recommended,), "passed")


@pytest.mark.parametrize("rates", [{1_000: (1, 1)}, {1_000: (1, 1), 2_000: (1, 9)}])
def test_plaintext_does_not_replace_an_encrypted_target_that_misses_its_budget(rates):
    loads = sustained(max(rates), 1, "plain"), sustained(1_000, 19)
    result = evaluate(run_of(rates, *loads, targets=targets_of("zt", "zts")))
    assert (result.main.recommended, result.check.result) == ((), "failed")
    assert "No target" not in str(answer.of(result))
