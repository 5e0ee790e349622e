"""What a run says for sizing: the servers that a rate needs, and the cost of new connections."""

import re

import pytest

from tests.support import bench_budgets as budgets
from tests.support.bench_results import result_of
from tests.support.bench_runs import write_run
from tests.support.tree import ROOT
from ztransport_bench import advice, answer, load
from ztransport_bench.report import budget, verbose

KEY_EXCHANGE = "the key exchange X25519. The library's default, X25519MLKEM768, costs a server"


def flat(text):
    return " ".join(str(text).split())


@pytest.mark.parametrize(("rate", "servers"), [(2_000, None), (2_001, 2), (8_000, 4), (8_001, 5)])
def test_above_the_rate_to_plan_with_the_advice_estimates_the_servers(rate, servers):
    result = result_of(budgets.summary_of(budgets.RATE_SWEEP, budgets.sustained(2_000)))
    text = flat(budget.advice(result, rate, 5))
    estimate = re.search(r"needs about (\d+) such servers\. That is an estimate", text)
    assert (int(estimate[1]) if estimate else None) == servers
    assert ("Fewer may do" in text) == bool(servers)


@pytest.mark.parametrize("rates", [budgets.ONE_RATE, {500: (1, 1, 2), **budgets.ONE_RATE}])
def test_rates_that_a_server_merely_carried_give_no_estimate(rates):
    result = result_of(budgets.summary_of(rates, budgets.sustained(1_000)))
    text = flat(budget.advice(result, 20_000, 5))
    assert "such servers" not in text
    assert budget.NO_CAPACITY in text
    assert budget.NO_CAPACITY not in flat(budget.advice(result, 1_000, 5))


def test_a_sustained_load_that_misses_the_readers_budget_gives_no_estimate():
    result = result_of(budgets.summary_of(budgets.RATE_SWEEP, budgets.sustained(2_000, 4)))
    assert "such servers" in flat(budget.advice(result, 9_000, 5))
    assert "needs about" not in flat(budget.advice(result, 9_000, 3))


@pytest.mark.slow
def test_after_a_search_for_capacity_each_variant_has_an_estimate():
    (record,) = ROOT.glob("bench/records/extra/capacity-*")
    runs = load(record)
    decision = answer(runs).decision
    text = advice(runs, 4.5 * decision.sustained_rate, runs.p99_ms)
    servers = dict(re.findall(r"(?m)^ *(\w.*?)  .* about (\d+) +over$", text))
    assert int(servers["plaintext"]) < int(servers["TLS in ztransport"]) == 5
    assert int(servers["nginx mesh"]) > 10
    assert not re.search("unknown|repeat the run", flat(text))


@pytest.mark.parametrize("workload", ["connect-128", "request-128"])
def test_only_the_cost_of_new_connections_names_the_key_exchange(workload, tmp_path):
    costs = {"plain": {"broker": 50}, "tls": {"broker": 150}}
    runs = load(write_run(tmp_path / "run", costs, blocks=2, workloads=[workload]))
    for text in (answer(runs), verbose.details(runs._result)):
        assert (KEY_EXCHANGE in flat(text)) == (workload == "connect-128")
