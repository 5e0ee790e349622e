"""Selection, ejection and the retry budget, in virtual time."""

import random
from collections import Counter

import pytest

import ztransport as zt
from ztransport._group.balancer import (
    EJECTION_SECONDS_MAX,
    FAILURES_MAX,
    Balancer,
    Endpoint,
    key_hash,
)
from ztransport._group.retries import RETRIES_RESERVE, RETRIES_SAVED_MAX, RetryBudget, retry_cost
from ztransport._ztransport import CallCounts

KEYS = [b"order-%d" % number for number in range(6_000)]


def connected(names):
    balancer, endpoints = Balancer(), [Endpoint(name) for name in names]
    for endpoint in endpoints:
        balancer.connected(endpoint)
    return balancer, *endpoints


def shares(balancer, now, count=30):
    return Counter(balancer.pick(now, None).name for _ in range(count))


def owners(balancer, now=0):
    return [balancer.pick(now, key).name for key in KEYS]


def test_idle_peers_are_picked_round_robin_and_a_busy_one_is_skipped():
    balancer, a, _, _ = connected("abc")
    assert shares(balancer, 0) == {"a": 10, "b": 10, "c": 10}
    a.running = 1
    assert set(shares(balancer, 0)) == {"b", "c"}


@pytest.mark.parametrize("count", [2, 3, 5, 10])
def test_keys_spread_evenly_and_only_those_of_a_lost_peer_move(count):
    balancer, lost, *_ = connected(f"10.0.0.{number}:9000" for number in range(count))
    before = owners(balancer)
    assert all(abs(share * count / len(KEYS) - 1) < 0.15 for share in Counter(before).values())
    balancer.disconnected(lost)
    moved = [(old, new) for old, new in zip(before, owners(balancer), strict=True) if old != new]
    assert {old for old, _ in moved} == {lost.name}
    assert len({new for _, new in moved}) == count - 1
    balancer.connected(lost)
    assert owners(balancer) == before


def test_new_groups_start_at_any_peer_even_in_a_program_that_seeds_random():
    def first():
        random.seed(0)
        return connected("abc")[0].pick(0, None).name

    assert {first() for _ in range(200)} == set("abc")


@pytest.mark.parametrize("key", [None, *KEYS[:10]])
def test_fallbacks_come_in_the_order_in_which_pick_would_choose_them(key):
    balancer, *endpoints = connected("abcdefgh")
    for load, endpoint in enumerate(endpoints):
        endpoint.running = load
    for endpoint in endpoints[:2]:
        balancer.failed(endpoint, 0, is_timeout=True)
    endpoints[0].is_responsive = True
    tried = set()
    for endpoint in balancer.fallbacks(lambda: 0, key, tried):
        assert endpoint is balancer.pick(0, key, tried)
        tried.add(endpoint)
    assert tried == {endpoints[0], *endpoints[2:]}


def test_asking_for_the_owner_of_a_key_uses_up_no_trial_call():
    balancer, a, _, _ = connected("abc")
    key = KEYS[owners(balancer).index("a")]
    balancer.failed(a, 0, is_timeout=True)
    a.is_responsive = True
    assert balancer.owner(0, key_hash(key)) is balancer.pick(0, key) is not a
    assert (
        balancer.owner(1, key_hash(key))
        is balancer.owner(1, key_hash(key))
        is balancer.pick(1, key)
        is a
    )


def test_key_to_peer_assignment_is_stable_across_versions():
    assert "".join(owners(connected("abc")[0])[:24]) == "aaabaabaabbaccbbabcccbba"


def test_one_timeout_ejects_a_peer_but_other_failures_must_be_consecutive():
    balancer, a, b, _ = connected("abc")
    assert balancer.failed(a, 0, is_timeout=True)
    for _ in range(2):
        balancer.succeeded(b)
        assert not any(balancer.failed(b, 0) for _ in range(FAILURES_MAX - 1))
    assert balancer.failed(b, 0)
    assert set(shares(balancer, 0)) == set(owners(balancer)) == {"c"}


def test_an_ejected_peer_returns_after_a_probe_the_ejection_period_and_a_trial_call():
    balancer, a, _ = connected("ab")
    balancer.failed(a, 0, is_timeout=True)
    assert "a" not in shares(balancer, 100)
    a.is_responsive = True
    balancer.succeeded(a)  # A late reply does not end the ejection.
    assert "a" not in shares(balancer, 0.99)
    assert shares(balancer, 1)["a"] == 1
    balancer.succeeded(a)
    assert shares(balancer, 1)["a"] == 15


def test_an_ejected_peer_gets_its_trial_call_even_if_it_is_the_busiest():
    balancer, a, _ = connected("ab")
    balancer.failed(a, 0, is_timeout=True)
    a.is_responsive, a.running = True, 1
    assert shares(balancer, 1) == {"a": 1, "b": 29}


def test_the_trial_call_to_an_ejected_peer_uses_only_a_key_that_hashes_to_that_peer():
    balancer, a, _, _ = connected("abc")
    before = owners(balancer)
    balancer.failed(a, 0, is_timeout=True)
    a.is_responsive = True
    after = owners(balancer, 1)
    assert after.count("a") == 1
    assert after.index("a") == before.index("a")


def test_each_failed_trial_call_doubles_the_ejection_period_up_to_a_limit():
    balancer, a, _ = connected("ab")
    balancer.failed(a, 0, is_timeout=True)
    trials = []
    for now in range(40):
        a.is_responsive = True
        if "a" in shares(balancer, now):
            trials.append(now)
            assert balancer.failed(a, now)
    assert trials == [1, 3, 7, 15, 15 + EJECTION_SECONDS_MAX, 15 + 2 * EJECTION_SECONDS_MAX]


def test_an_ejected_peer_gets_another_trial_call_if_the_first_has_no_outcome():
    balancer, a, _ = connected("ab")
    balancer.failed(a, 0, is_timeout=True)
    a.is_responsive = True
    assert [shares(balancer, now)["a"] for now in (1, 1.5, 2)] == [1, 0, 1]


@pytest.mark.parametrize(("count", "left"), [(1, 1), (2, 1), (3, 1), (4, 2), (9, 3), (10, 4)])
def test_ejection_leaves_at_least_a_third_of_the_peers_in_service(count, left):
    balancer, *endpoints = connected(map(str, range(count)))
    for endpoint in endpoints:
        balancer.failed(endpoint, 0, is_timeout=True)
    assert len(shares(balancer, 0)) == left


def test_when_the_last_healthy_peer_fails_ejected_peers_that_answer_probes_return():
    balancer, slow, frozen, last = connected("abc")
    balancer.failed(slow, 0, is_timeout=True)
    balancer.failed(frozen, 0, is_timeout=True)
    slow.is_responsive = True
    balancer.failed(last, 0, is_timeout=True)
    assert set(shares(balancer, 0)) == {"a", "c"}


def test_an_ejected_peer_gets_no_retries_but_serves_if_it_is_the_only_one():
    balancer, a, b = connected("ab")
    balancer.failed(a, 0, is_timeout=True)
    assert balancer.pick(0, None, [b]) is None
    balancer.disconnected(b)
    assert balancer.pick(0, None) is a


@pytest.mark.parametrize("seed", range(20))
def test_the_balancer_picks_a_connected_peer_after_any_sequence_of_events(seed):
    choose = random.Random(seed).choice
    balancer, *endpoints = connected("abcde")
    for step in range(1_000):
        now, endpoint = step / 10, choose(endpoints)
        match choose(["connection", "reply", "failure", "timeout", "probe"]):
            case "connection":
                (balancer.disconnected if endpoint.is_connected else balancer.connected)(endpoint)
            case "reply":
                balancer.succeeded(endpoint)
            case "probe":
                endpoint.is_responsive = True
            case kind:
                balancer.failed(endpoint, now, is_timeout=kind == "timeout")
        up = [each for each in endpoints if each.is_connected]
        assert balancer.pick(now, choose([None, b"%d" % step])) in (up or [None])
        assert Counter(balancer.healthy) == Counter(each for each in up if not each.is_ejected)


def retries(budget, now):
    return sum(budget.withdraw(now) for _ in range(1_000))


def test_the_retry_budget_is_a_reserve_plus_a_fifth_of_the_calls():
    budget = RetryBudget(counts := CallCounts(), 0)
    assert retries(budget, 0) == RETRIES_RESERVE
    counts.calls += 50
    assert retries(budget, 0) == 10
    assert retries(budget, 0.5) == 5
    assert retries(budget, 1_000) == RETRIES_RESERVE
    counts.calls += 1_000_000
    assert retries(budget, 1_000) == RETRIES_SAVED_MAX


@pytest.mark.parametrize(
    ("error", "is_connected", "once", "idempotent"),
    [
        (zt.Overloaded(), True, "budget", "budget"),
        (zt.Overloaded("", "unknown"), True, "never", "never"),
        (zt.NoHandler(), True, "free", "free"),
        (zt.ShuttingDown(), False, "free", "free"),
        (zt.ConnectionLost("", "not_started"), False, "free", "free"),
        (zt.ConnectionLost(), False, "never", "free"),
        (zt.ShuttingDown("", "unknown"), False, "never", "free"),
        (zt.ConnectionLost(), True, "never", "budget"),
        (zt.DeadlineExceeded(), True, "never", "budget"),
        (zt.HandlerFailure(), True, "never", "never"),
        (zt.Rejected(404), True, "never", "never"),
        (zt.ConfigurationError(), True, "never", "never"),
        (zt.Closed(), False, "never", "never"),
    ],
)
def test_error_and_idempotence_decide_if_a_retry_is_free_budgeted_or_forbidden(
    error, is_connected, once, idempotent
):
    facts = {"is_connected": is_connected, "has_run": False}
    assert retry_cost(error, idempotent=False, **facts) == once
    assert retry_cost(error, idempotent=True, **facts) == idempotent


def test_retrying_a_call_that_has_already_lost_one_connection_consumes_retry_budget():
    lost = zt.ConnectionLost()
    assert retry_cost(lost, idempotent=True, is_connected=False, has_run=True) == "budget"
