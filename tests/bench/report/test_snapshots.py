"""What the summary and the check's line say, word for word.

After a change of wording, run this file with `--snapshot-update`, and read the diff.
"""

import pytest

from tests.support import bench_budgets as budgets
from tests.support import bench_choices as choices
from tests.support.bench_results import result_of
from tests.support.tree import ROOT
from ztransport_bench.record import open_run
from ztransport_bench.report import answer, check_line
from ztransport_bench.result import evaluate
from ztransport_bench.stats import statistics

STORED = ROOT / "tests/compat"
RECORDS = sorted(path.parent for path in STORED.glob("stored-*/*/manifest.json"))
SUSTAINED = budgets.sustained(1_000)
CRASH = {
    "variant": "tls",
    "cause": "broker ended with status 9",
    "is_users": True,
    "is_before": False,
}
TARGETS = [{"name": "plain"}, {"name": "tls"}]


def said(result):
    return f"{answer.of(result)}\n{check_line.of(result)}"


def gate(*loads, rates=budgets.ONE_RATE, facts=None, **options):
    summary = budgets.summary_of(rates, *loads, **options)
    summary.manifest.update(facts or {})
    return summary


def only_with(variant, **changes):
    return lambda window: window | changes if window["variant"] == variant else window


def default_run():
    run = choices.run_of(others=choices.OTHERS, p99_budget_s=None)
    run.manifest["scenario"]["shown"] = [choices.ECHO]
    return statistics.summarise(run)


SYNTHETIC = {
    "within the budget": lambda: gate(SUSTAINED),
    "no sustained load": gate,
    "pause under sustained load": lambda: gate(budgets.sustained(1_000, 19)),
    "pause on a busy machine": lambda: gate(
        budgets.sustained(1_000, 19), change=lambda window: window | budgets.DISTURBED
    ),
    "crash": lambda: gate(SUSTAINED, facts={"crashes": [CRASH]}),
    "exception": lambda: gate(facts={"has_raised": True, "complete": False}),
    "failed messages": lambda: gate(
        SUSTAINED, change=only_with(budgets.NGINX, errors={"UNAVAILABLE": 1})
    ),
    "unanswered messages": lambda: gate(SUSTAINED | {"errors": {"DeadlineExceeded": 900}}),
    "shed messages": lambda: gate(SUSTAINED | {"shed": 900, "rejected": 900}),
    "rejections": lambda: gate(change=lambda window: window | {"rejected": window["count"]}),
    "overloaded": lambda: gate(SUSTAINED, change=only_with(budgets.NGINX, seconds=0.5)),
    "too few blocks": lambda: gate(change=lambda window: window | {"block": 0}),
    "several rates": lambda: gate(budgets.sustained(2_000), rates=budgets.RATE_SWEEP),
    "targets": lambda: gate(
        budgets.sustained(1_000, 19, "plain"), SUSTAINED, rates={1_000: (1, 1)}, targets=TARGETS
    ),
    "two choices": default_run,
    "two choices with a budget": lambda: choices.summary_of(
        choices.CPU_US, choices.sustained("tls")
    ),
    "proxy wins the first hop": lambda: choices.summary_of(choices.CPU_US | {choices.GATEWAY: 200}),
    "no TLS in the gateway": lambda: choices.summary_of(choices.without(choices.GATEWAY)),
    "only the first hop fits": lambda: choices.summary_of(
        choices.CPU_US, choices.sustained(choices.NGINX), slow=choices.EVERY_HOP
    ),
}


@pytest.mark.parametrize("path", RECORDS, ids=lambda path: f"{path.parent.name}/{path.name}")
def test_a_stored_record_says(path, snapshot):
    assert said(evaluate(open_run(path))) == snapshot


@pytest.mark.parametrize("name", SYNTHETIC)
def test_a_synthetic_run_says(name, snapshot):
    assert said(result_of(SYNTHETIC[name]())) == snapshot
