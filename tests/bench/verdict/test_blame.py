"""An ordinary server's variant fails only for errors in its own windows, at the user's rate."""

import pytest

from tests.support.bench_budgets import DISTURBED
from tests.support.bench_http import NGINX, RATE, run_of, text_of
from ztransport_bench.result import evaluate
from ztransport_bench.stats import terms

LOST = {"errors": {"ConnectionLost": 2}, "valid": False, "reasons": ["errors: ConnectionLost 2"]}
RATES = (RATE / 2, RATE, 2 * RATE, None)


def losing(variant, rate):
    return lambda line: LOST if (line["variant"], line["rate_asked"]) == (variant, rate) else None


@pytest.mark.parametrize("rate", [None, RATE / 2, 2 * RATE])
def test_a_loss_under_a_load_that_the_run_chose_is_named_but_rules_nothing_out(rate):
    run = run_of(change=losing("tls", rate), rates=RATES)
    result = evaluate(run)
    assert (result.main.recommended, result.check.result) == (("tls",), "passed")
    assert "Messages failed" in text_of(run)


def test_a_loss_at_the_users_rate_rules_its_variant_out():
    result = evaluate(run_of(change=losing("tls", RATE), rates=RATES))
    assert result.main.ruled_out["tls"].cause == terms.FAILED
    assert (result.main.recommended, result.check.result) == ((NGINX,), "failed")


def test_without_a_rate_of_the_user_every_load_counts():
    run = run_of(change=losing("tls", None))
    run.manifest["scenario"]["rates_asked"] = []
    assert evaluate(run).main.ruled_out["tls"].cause == terms.FAILED


def test_a_failure_of_plaintext_on_a_busy_machine_is_not_blamed_on_the_others():
    run = run_of(change=lambda line: LOST if line["variant"] == "plain" else DISTURBED)
    result = evaluate(run)
    assert result.main.recommended == ("tls",)
    assert list(result.check.variants) == ["plain"]
