"""A cluster's answer is two choices between equals, and TLS in the gateway changes no gate."""

import pickle
from pathlib import Path

import pytest

from publish import update_docs
from tests.support.bench_choices import (
    CHEAP_PROXY,
    CPU_US,
    EVERY_HOP,
    GATEWAY,
    MESH,
    NGINX,
    OTHERS,
    RATE,
    run_of,
    summary_of,
    sustained,
    without,
)
from tests.support.bench_results import compared, result_of
from ztransport_bench.job import Job
from ztransport_bench.plan.settings import Settings
from ztransport_bench.report import answer, budget, json_document, page
from ztransport_bench.report.charts import plots
from ztransport_bench.report.format import table_layout, words
from ztransport_bench.result import Result, evaluate
from ztransport_bench.stats import statistics
from ztransport_bench.stats.sweep import main_sweep
from ztransport_bench.verdict.decision import decide


def check(summary):
    return result_of(summary).check.result


@pytest.mark.parametrize(
    ("missing", "slow", "is_noted"),
    [
        ([NGINX], [], True),
        ([], [], False),
        ([NGINX, GATEWAY], [], False),
        ([NGINX], [GATEWAY], False),
    ],
)
def test_advice_for_the_first_hop_says_if_no_proxy_was_measured(missing, slow, is_noted):
    notes = answer.of(result_of(summary_of(without(*missing), slow=slow))).notes
    assert any("No proxy was measured for the first hop" in note for note in notes) == is_noted


def test_each_choice_has_its_cheapest_variant():
    decision = decide(summary_of())
    assert (decision.recommended, decision.first_hop) == (("tls",), (GATEWAY,))
    assert GATEWAY not in {**decision.ruled_out, **decision.inconclusive}
    assert json_document.decision(decision)["first_hop"] == [GATEWAY]
    assert decide(summary_of(CPU_US | {GATEWAY: 200})).first_hop == (NGINX,)
    assert decide(summary_of(slow=[GATEWAY])).first_hop == (NGINX,)


def test_a_proxy_has_no_choice_of_its_own_without_tls_in_the_gateway():
    summary = summary_of(without(GATEWAY))
    assert decide(summary).first_hop == ()


def test_no_sentence_sets_every_hop_beside_the_first_hop_only():
    summary = summary_of(without(GATEWAY, MESH), p99_budget_s=None)
    found = answer.of(result_of(summary))
    for text in (found.recommendation, found.sections[0].remark, *found.sentences):
        assert "nginx" not in text


def test_the_tables_of_capacity_and_advice_say_which_hops_a_variant_encrypts():
    result = result_of(summary_of(without(GATEWAY), rates=(RATE, 2 * RATE)))
    titles = [row[0] for row in answer.of(result).sections[0].grid.rows]
    assert titles[-3:] == ["  nginx mesh", "First hop only", "  TLS at nginx"]
    assert budget.advice(result, RATE, 5).count("\nFirst hop only\n  TLS at nginx") == 2


@pytest.mark.parametrize("is_named", [False, True])
def test_a_variant_for_the_first_hop_does_not_win_by_cpu_time(is_named):
    decision = decide(summary_of(CHEAP_PROXY, is_named=is_named))
    assert decision.recommended == ("tls",)
    assert decision.ruled_out[NGINX].cause == "plaintext inner hop"
    assert (GATEWAY in decision.ruled_out) == is_named


def test_a_variant_for_the_first_hop_does_not_win_by_capacity():
    decision = decide(summary_of(slow=EVERY_HOP, rates=(RATE, 2 * RATE)))
    assert decision.capacity[NGINX].rate > decision.capacity["tls"].rate
    assert (decision.recommended, decision.first_hop) == (("tls",), (GATEWAY,))


def test_if_only_variants_for_the_first_hop_fit_one_of_them_is_recommended_and_passes():
    summary = summary_of(CPU_US, sustained(NGINX), slow=EVERY_HOP)
    found = answer.of(result_of(summary))
    assert (found.decision.recommended, found.decision.first_hop) == ((NGINX,), (GATEWAY,))
    assert check(summary) == "passed"


@pytest.mark.parametrize(("is_named", "result"), [(False, "failed"), (True, "passed")])
def test_a_check_judges_tls_in_the_gateway_only_if_it_is_named(is_named, result):
    summary = summary_of(slow=[*EVERY_HOP, NGINX], is_named=is_named)
    assert check(summary) == result
    assert "TLS in the gateway" in answer.of(result_of(summary)).recommendation
    assert "No encrypted variant" not in answer.of(result_of(summary)).recommendation


@pytest.mark.parametrize(("is_named", "result"), [(False, "passed"), (True, "failed")])
def test_its_lost_messages_fail_a_check_only_if_it_is_named(is_named, result):
    run = run_of(is_named=is_named)
    lossy = next(one for one in run.windows if one["variant"] == GATEWAY)
    lossy |= {"errors": {"connection lost": 1}, "sent": lossy["count"] + 1}
    assert check(statistics.summarise(run)) == result


def test_the_cheapest_proxy_gets_sustained_load_after_the_choice_for_every_hop_has_failed():
    def due(*loads):
        return [name for name, _ in decide(summary_of(CHEAP_PROXY, *loads)).evidence.to_sustain]

    failed = sustained("tls", ms=9)
    assert due() == ["tls"]
    assert due(sustained("tls")) == []
    assert due(failed) == [NGINX]
    assert due(failed, sustained(NGINX, ms=9)) == []
    assert check(summary_of(CHEAP_PROXY, failed, sustained(NGINX, ms=9))) == "failed"
    summary = summary_of(CHEAP_PROXY, failed, sustained(NGINX))
    assert (decide(summary).recommended, decide(summary).sustained_rate) == ((NGINX,), RATE)
    assert check(summary) == "passed"


def test_a_search_for_capacity_turns_to_the_proxy_when_no_rate_is_left_for_every_hop():
    rates = (RATE, 2 * RATE)
    failed = [sustained("tls", ms=9, rate=rate) for rate in rates]
    decision = decide(summary_of(CPU_US, failed[1], rates=rates))
    assert decision.evidence.to_sustain == [("tls", RATE)]
    decision = decide(summary_of(CPU_US, *failed, rates=rates))
    assert decision.evidence.to_sustain == [(NGINX, 2 * RATE)]
    summary = summary_of(CPU_US, *failed, sustained(NGINX, rate=2 * RATE), rates=rates)
    assert (decide(summary).recommended, decide(summary).sustained_rate) == ((NGINX,), 2 * RATE)
    assert check(summary) == "passed"


@pytest.mark.parametrize("rates", [(RATE,), (RATE // 2, RATE)])
def test_a_proxys_sustained_pass_in_an_earlier_record_stays_a_pass(rates):
    costs = {name: us for name, us in CHEAP_PROXY.items() if name != GATEWAY}
    summary = summary_of(costs, sustained(NGINX), rates=rates)
    decision = decide(summary)
    assert (decision.recommended, decision.sustained_rate) == ((NGINX,), RATE)
    assert decision.inconclusive["tls"].cause == "no sustained load"
    assert check(summary) == "passed"


def test_a_target_may_have_the_variants_name():
    run = run_of({"direct": 100, GATEWAY: 110}, slow=["direct"], is_named=True)
    run.manifest["scenario"]["targets"] = [{"name": "direct"}, {"name": GATEWAY}]
    summary = statistics.summarise(run)
    assert check(summary) == "failed"
    assert decide(summary).first_hop == ()
    assert GATEWAY in str(answer.of(result_of(summary)))
    assert "TLS in the gateway" not in str(answer.of(result_of(summary)))


@pytest.mark.parametrize(("is_named", "is_missing"), [(False, False), (True, True)])
def test_compare_misses_the_variant_only_if_the_baseline_named_it(is_named, is_missing):
    baseline, later, earlier = run_of(is_named=is_named), *(run_of(without(GATEWAY)) for _ in "ab")
    del earlier.manifest["scenario"]["advisory"]
    assert ("missing" in str(compared(baseline, later, threshold=10))) == is_missing
    assert "missing" not in str(compared(baseline, earlier, threshold=10))


def planned(**settings):
    return Job(Settings(pattern="cluster", rate=2_000, **settings), "").profile.resolved({})


@pytest.mark.parametrize("without", [["plain"], ["tls", "mtls", "relay"]])
def test_the_variant_is_not_added_to_a_run_with_nothing_to_compare_it_with(without):
    assert GATEWAY in planned().variants
    assert GATEWAY not in planned(without=without).variants


@pytest.mark.slow
@pytest.mark.parametrize(("duration", "is_added"), [("30s", False), ("1h", True)])
def test_a_duration_adds_the_variant_only_if_time_is_left(duration, is_added):
    plan, released = planned(duration=duration), planned(duration=duration, without=[GATEWAY])
    assert (GATEWAY in plan.variants) == is_added
    assert (plan.without_advisory().variants, plan.blocks) == (released.variants, released.blocks)


@pytest.fixture(scope="module")
def default():
    run = run_of(others=OTHERS, p99_budget_s=None)
    return run, statistics.summarise(run)


def test_a_summary_keeps_its_headings_when_it_is_pickled(default):
    found = answer.of(result_of(default[1]))
    assert str(pickle.loads(pickle.dumps(found))) == str(found)


def test_a_narrow_column_leaves_room_for_its_choice():
    headers = ["µs", words.Heading.of("TLS", "every hop"), words.Heading.of("nginx", "first hop")]
    choices, *_ = table_layout.terminal_lines(words.Grid(headers, [["CPU", "1", "2"]]))
    assert choices.split("  ")[-2:] == ["every hop", "first hop"]


@pytest.mark.slow
def test_the_page_and_its_charts_group_the_variants_by_choice(default):
    panel = plots.added(main_sweep(default[1])).axes[0]
    assert [label.get_text() for label in panel.get_yticklabels()] == [
        *("every hop", "TLS in ztransport", "mutual TLS", "nginx mesh"),
        *("first hop only", "TLS in the gateway", "TLS at nginx"),
    ]
    run = run_of(rates=(RATE, 2 * RATE))
    text = page.render(evaluate(run))
    assert ">First hop only</th>" in page.render(Result(*default))
    assert (
        '<h3>If the network behind the gateway is private</h3><p class="muted">TLS in the gate'
        in text
    )


def test_both_verdicts_of_the_readme_have_their_table_on_the_results_page(default):
    run, _ = default
    run.manifest["environment"] |= {"commit": "abcdef0"}
    sections = update_docs._sections_of_run(Path("new"), evaluate(run))
    (_, readme), (_, headline), *_ = sections
    _, _, *rows = (line.split("|")[1:-1] for line in headline.splitlines() if "|" in line)
    assert [row[0].strip() for row in rows if "mutual" not in row[0]] == [
        "Plaintext",
        *("Every hop: TLS in ztransport", "Every hop: nginx mesh"),
        *("First hop only: TLS in the gateway", "First hop only: TLS at nginx"),
    ]
    verdicts = [line for line in readme.splitlines() if line.startswith("- **")]
    assert [line in headline for line in verdicts] == [True, True]
    assert (
        "**If the network behind the gateway is private, terminate TLS in the gateway.**" in readme
    )
