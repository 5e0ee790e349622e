"""A passed check means a healthy server, and the answer and the fixture agree with it."""

import math
import random
from pathlib import Path

import pytest

from tests.support.bench_runs import encoded, manifest, window
from ztransport_bench import BenchError, pytest_plugin
from ztransport_bench.plan.planning import profile_of
from ztransport_bench.plan.settings import Settings
from ztransport_bench.record import Run
from ztransport_bench.report import answer, check_line
from ztransport_bench.result import evaluate
from ztransport_bench.verdict.decision import decide

RATE, BUDGET_MS, NGINX = 200, 20, "proxy-tls:nginx"
SHORT, SUSTAINED = 100, 9_400
"""The messages of a window. Six short ones and the sustained load make 10,000."""
CRASH = {"variant": "plain", "cause": "broker was ended by SIGKILL", "is_before": False}
KINDS = {
    "handler": {},
    "gRPC": {"grpc": ["custom"]},
    "cluster": {"cluster": ["custom"]},
    "endpoint": {"targets": [{"name": "tls"}]},
}


def offered(count, slow_ms=(), *, lost=0, delay_ms=0, name="tls", block=5, **facts):
    """Return a window of `count` messages, whose replies take 1 ms, except the slow ones."""
    times = [round(ms * 1e6) for ms in (*slow_ms, *[1] * (count - lost - len(slow_ms)))]
    costs = {"broker": 40 if name == NGINX else 24}
    made = window(name, block, workload="custom", count=len(times), latencies_ns=times, costs=costs)
    made |= {"rate_asked": RATE, "generation": block, "in_flight_capped": 0}
    made |= {"seconds": count / RATE, "seconds_asked": count / RATE}
    made |= {"errors": {"Unanswered": lost} if lost else {}, "unbroken": count == SUSTAINED}
    if delay_ms:
        made["histograms"] |= {"send_delay": encoded([round(delay_ms * 1e6)] * count)}
        made["histograms"] |= {"service": encoded([10**6] * len(times))}
        made |= {"valid": False, "reasons": ["generator-bound: send delay p99"]}
    return made | facts


def measured(first=None, last=None, *more, names=("tls",), every=None, scenario=(), **facts):
    """Return a run whose first short window and sustained load may be given."""
    short = [offered(SHORT, name=name, block=block) for name in names for block in range(6)]
    windows = [first or short[0], *short[1:], last or offered(SUSTAINED), *more]
    windows = [one | every(one) for one in windows] if every else windows
    made = manifest(names, ["custom"], blocks=6) | {"complete": True}
    made |= {"p99_budget_s": BUDGET_MS / 1e3, **facts}
    made["scenario"] |= {"rates_asked": [RATE], **dict(scenario)}
    run = Run(Path("made"), made, windows)
    return pytest_plugin.Measurement(evaluate(run), Path())


def verdicts(found):
    """Return the check's result, whether TLS is advised, and whether the guide's test passes."""
    cost, _ = pytest_plugin._cost(found.result, pytest_plugin.Cell("custom", "tls"))
    told = answer.of(found.result)
    assert told.recommendation.startswith("Use ") == bool(told.decision.recommended)
    result, line = found.result.check.result, check_line.of(found.result)
    assert f"{RATE} messages a second" in line.replace("requests", "messages")
    passes = cost.rejected_share < 0.01 and (cost.p99_us or math.inf) <= 1e3 * BUDGET_MS
    return result, told.decision.recommended == ("tls",), passes


def line_of(found):
    return check_line.of(found.result)


def refusing(share, *kinds):
    return lambda one: dict.fromkeys(kinds, round(share * one["count"]))


HEALTHY, BROKEN = ("passed", True, True), ("failed", False, False)
FROZEN = offered(SHORT, lost=30, block=0, seconds=5.5)
PLANTED = {
    "healthy": ({}, HEALTHY),
    "slow first call": ({"first": offered(SHORT, [1_000], block=0, seconds=1.0)}, HEALTHY),
    "frozen once": ({"first": FROZEN}, BROKEN),
    "paused once": ({"first": offered(SHORT, [1_000] * 30, block=0, seconds=1.4)}, BROKEN),
    "pausing every 20 s": ({"last": offered(SUSTAINED, range(1, 1_000, 3))}, BROKEN),
    "crashing": ({"crashes": [CRASH | {"is_users": True}]}, BROKEN),
    "raising": ({"has_raised": True}, BROKEN),
    "failing once": ({"last": offered(SUSTAINED, errors={"UNKNOWN": 1})}, BROKEN),
    "shedding": ({"every": refusing(0.6, "rejected", "shed"), "p99_budget_s": None}, BROKEN),
    "rejecting": ({"every": refusing(0.6, "rejected")}, ("passed", True, False)),
    "rejecting too much": ({"every": refusing(0.005, "rejected"), "rejected_max": 0.001}, BROKEN),
    "losing a few": ({"last": offered(SUSTAINED, lost=3, seconds=52)}, HEALTHY),
}


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("server", PLANTED)
def test_the_check_the_answer_and_the_fixture_agree_on_a_planted_server(server, kind):
    planted, expected = PLANTED[server]
    assert verdicts(measured(**planted, scenario=KINDS[kind])) == expected


@pytest.mark.parametrize(("shed", "expected"), [(19, HEALTHY), (20, HEALTHY), (21, BROKEN)])
def test_unanswered_shed_and_late_messages_share_the_one_percent(shed, expected):
    last = offered(SUSTAINED, [21] * 20, lost=20, rejected=shed, shed=shed)
    assert verdicts(measured(offered(SHORT, [21] * 40, block=0), last)) == expected


def test_a_failed_check_counts_each_kind_of_miss_in_each_load():
    last = offered(SUSTAINED, [21] * 20, lost=20, rejected=21, shed=21)
    line = line_of(measured(offered(SHORT, [21] * 40, block=0), last))
    assert "(1.0 % unanswered, shed and late)" in line
    assert (
        "Of 9,400 messages in 47 s of sustained load, 20 were unanswered, 21 were shed and 20 were "
        "late. Of 600 messages in the short windows, 40 were late."
    ) in line


def test_a_failed_check_names_only_what_happened():
    line = line_of(measured(**PLANTED["paused once"][0]))
    assert "% late)" in line
    assert not {"sustained", "shed", "unanswered"} & {*line.replace(",", "").split()}
    line = line_of(measured(**PLANTED["failing once"][0]))
    assert "Of 9,401 messages in 47 s of sustained load, 1 failed." in line


BUSY = {"valid": False, "reasons": ["load: other programs took 90 % of the cores"]}


@pytest.mark.parametrize(
    ("needed", "runnable", "machine", "result"),
    [
        (0.4, 1.0, BUSY, "inconclusive"),
        (1.2, 1.0, BUSY, "failed"),  # Even a core of its own would be too little.
        (0.4, 0.3, BUSY, "failed"),  # It blocks or pauses, and does not wait for a core.
        (0.4, 1.0, {}, "failed"),
    ],
)
@pytest.mark.parametrize("budget_s", [None, 0.02])
@pytest.mark.parametrize("is_sustained", [True, False])
def test_the_check_cannot_tell_if_other_programs_starved_the_server(
    needed, runnable, machine, result, budget_s, is_sustained
):
    def behind(one):
        served = one["count"] // 4
        slow = offered(served, [2_000] * served, errors={"Unsent": 3 * served})
        facts = {name: slow[name] for name in ("count", "sent", "errors", "histograms")}
        shares = {"server_busy_share": needed / 4, "server_runnable_share": runnable}
        return (
            facts
            | shares
            | machine
            | {"in_flight_capped": served, "unbroken": one["unbroken"] and is_sustained}
        )

    assert measured(every=behind, p99_budget_s=budget_s).result.check.result == result


def test_short_windows_do_not_dilute_a_pause_under_sustained_load():
    assert verdicts(measured(last=offered(SUSTAINED, [21] * 95))) == BROKEN


@pytest.mark.parametrize("seed", range(20))
def test_the_fixtures_p99_is_the_tightest_budget_that_passes(seed):
    drawn = random.Random(seed)
    times = [drawn.uniform(2, 900) for _ in range(drawn.randrange(200))]
    first = offered(SHORT, times[:90], block=0, seconds=drawn.uniform(0.5, 1.4))
    found = measured(first, offered(SUSTAINED, times[90:], lost=drawn.randrange(9)))
    p99_s = pytest_plugin._cost(found.result, pytest_plugin.Cell("custom", "tls"))[0].p99_us / 1e6
    advice = [
        decide(found.result.summary, budget_s=share * p99_s).recommended for share in (1.001, 0.99)
    ]
    assert advice == [("tls",), ()]


@pytest.mark.parametrize(
    ("last", "result"),
    [
        (offered(SUSTAINED, [60] * 300, delay_ms=10), "inconclusive"),
        (offered(SUSTAINED, [60] * 30, delay_ms=10), "passed"),
        (offered(SUSTAINED, [1_000] * 300, delay_ms=10), "failed"),
        (offered(SUSTAINED, [25] * SUSTAINED, reasons=["steal: 30 %"], valid=False), "failed"),
        (offered(SUSTAINED, errors={"Unsent": 300}), "inconclusive"),
        (offered(SUSTAINED, errors={"Unsent": 300}, in_flight_capped=300), "failed"),
    ],
)
@pytest.mark.parametrize("rates", [[RATE], [RATE, 2 * RATE]])
def test_the_check_cannot_tell_if_only_the_machines_stalls_stand_in_the_way(last, result, rates):
    higher = [offered(SHORT, [90] * SHORT, block=n, rate_asked=2 * RATE) for n in range(6)]
    found = measured(None, last, *higher[: 6 * len(rates[1:])], scenario={"rates_asked": rates})
    assert verdicts(found)[:2] == (result, result == "passed")
    assert ("(the machine stalled)" in line_of(found)) == (result == "inconclusive")


@pytest.mark.parametrize("delay_ms", [0, 900])
@pytest.mark.parametrize("more", [[], [offered(SUSTAINED, name=NGINX)]])
def test_a_stall_in_one_variants_windows_never_hands_the_advice_to_another(delay_ms, more):
    stalled = [offered(SHORT, [900] * 90, block=n, delay_ms=delay_ms, seconds=1.4) for n in (0, 1)]
    found = measured(stalled[0], None, stalled[1], *more, names=("tls", NGINX))
    assert decide(found.result.summary).recommended == ()


@pytest.mark.parametrize("is_complete", [True, False])
def test_a_crash_fails_the_check_and_is_named(is_complete):
    found = measured(crashes=[CRASH | {"is_users": True}], complete=is_complete)
    named = "in the variant plain, the broker was ended by SIGKILL."
    assert line_of(found).startswith(f"Check failed: a server crashed: {named}")
    assert answer.of(found.result).notes[0] == f"A crash: {named}"


def test_a_proxys_crash_rules_out_only_its_variant():
    crash = CRASH | {"variant": NGINX, "is_users": False}
    found = measured(names=("tls", NGINX), crashes=[crash])
    assert verdicts(found) == ("failed", True, True)
    assert decide(found.result.summary).ruled_out[NGINX].cause == "crashed"


def test_advice_above_inconclusive_additions_names_the_figure_that_justifies_it():
    def noisy(one):
        us = 24 * 2 ** (-1) ** one["block"]
        return {"cpu_us": one["cpu_us"] | {"broker": us}} if one["variant"] == "plain" else {}

    found = measured(names=("tls", "plain", NGINX), every=noisy)
    text = answer.of(found.result).recommendation
    assert "TLS in the process needs 40 % less server CPU time than TLS at nginx." in text


def test_a_crash_of_the_earlier_code_is_named_but_not_held_against_the_new():
    found = measured(crashes=[CRASH | {"is_users": True, "is_before": True}])
    assert verdicts(found) == HEALTHY
    assert "before the change" in answer.of(found.result).notes[0]


@pytest.mark.parametrize(
    ("limit", "share", "result"),
    [(0.2, 0.2, "passed"), (0.2, 0.21, "failed"), (0, 0.01, "failed"), (1, 1, "passed")],
)
def test_rejections_fail_above_their_limit_and_the_last_line_names_them(limit, share, result):
    found = measured(every=refusing(share, "rejected"), rejected_max=limit)
    assert verdicts(found)[:2] == (result, result == "passed")
    assert f"{100 * share:.{share < 0.1:d}f} % of the replies were rejections" in line_of(found)
    cost, _ = pytest_plugin._cost(found.result, pytest_plugin.Cell("custom", "tls"))
    assert math.isinf(cost.p99_us) == (result == "failed")


@pytest.mark.parametrize(("given", "share"), [("1%", 0.01), ("0.5 %", 0.005), (0.2, 0.2), (0, 0)])
def test_the_limit_of_rejections_is_a_percentage_or_a_share(given, share):
    assert profile_of(Settings(rejected_max=given)).rejected_max == share


@pytest.mark.parametrize("given", [1, "5", "101%", "-1%", "1%%", "", math.nan])
def test_a_limit_of_rejections_that_is_no_share_or_ambiguous_is_refused(given):
    with pytest.raises(BenchError, match="--rejected-max .*such as 1%"):
        profile_of(Settings(rejected_max=given))


@pytest.mark.parametrize("error", ["UNAVAILABLE", "Unanswered"])
def test_a_failure_of_the_closed_loop_alone_names_that_load_and_its_option(error):
    closed = window("tls", workload="custom", load="closed") | {"in_flight": 64}
    found = measured(None, None, closed | {"errors": {error: 9}})
    assert verdicts(found) == BROKEN
    line = line_of(found)
    assert "only in the closed loop with 64 in flight, and not at 200 messages a second" in line
    assert (
        f"Of 50,009 messages in the closed loop, 9 {'failed' if error.isupper() else 'were'}"
        in line
    )
    assert line.endswith("--in-flight.")


def test_a_pass_at_a_rate_that_the_run_chose_says_so():
    assert line_of(measured(scenario={"rates_asked": []})).endswith("give --rate.")
