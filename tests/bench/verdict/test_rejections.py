"""Rejections alone confirm no rate and no budget, on synthetic runs."""

from functools import partial

import pytest

from tests.support.bench_budgets import ONE_RATE, RATE_SWEEP, summary_of, sustained
from tests.support.bench_results import result_of
from ztransport_bench.report import budget, export
from ztransport_bench.stats import coverage
from ztransport_bench.verdict.decision import decide

OPENING = "100 % of the replies were rejections, which confirm no rate and no budget. "


def rejecting(window, share=1.0):
    return window | {"rejected": round(share * window["count"])}


@pytest.mark.parametrize("rates", [ONE_RATE, RATE_SWEEP])
@pytest.mark.parametrize("budget_s", [0.005, None])
@pytest.mark.parametrize("where", ["short", "sustained", "short and sustained"])
def test_the_answer_begins_with_the_rejections_and_their_remedy(rates, budget_s, where):
    loads = [rejecting(sustained(1_000))] if "sustained" in where else []
    change = rejecting if "short" in where else dict
    summary = summary_of(rates, *loads, change=change, budget_s=budget_s)
    for rate in (None, 500, 1_000):
        found = decide(summary, rate)
        assert (found.recommended, found.sustained_rate) == ((), None)
        assert budget.recommendation(result_of(summary).asking(rate)).startswith(
            f"{OPENING}Send messages"
        )
    assert ("tls" in dict(decide(summary).evidence.to_sustain)) == (not loads)
    assert all(
        row["p99_us"] and not row["sustained_rate"] for row in export.rows(result_of(summary))
    )
    assert coverage.fault(summary) is None


def test_a_server_that_sheds_everything_is_advised_a_lower_rate():
    def shedding(window):
        return rejecting(window) | {"shed": window["count"]}

    summary = summary_of(ONE_RATE, change=shedding, budget_s=None)
    assert budget.recommendation(result_of(summary)).startswith(
        f"{OPENING}The server sheds the load"
    )


def test_rejections_among_accepted_messages_still_confirm_a_rate():
    mostly = partial(rejecting, share=0.9)
    summary = summary_of(ONE_RATE, mostly(sustained(1_000)), change=mostly)
    assert decide(summary).sustained_rate == 1_000
