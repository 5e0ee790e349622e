"""A lane avoids a path only if its broker answers clearly sooner on another."""

import pytest

from ztransport._group.balancer import Endpoint
from ztransport.pubsub._lanes.paths import Paths


def compare(paths, began, **seconds):
    """Probe gateways that answer after these times. One with `None` gives up on its broker."""
    for name in sorted(paths.compare(seconds, began), key=lambda name: seconds[name] or 0.5):
        paths.ended(name, began, began + (seconds[name] or 0.5), is_answered=bool(seconds[name]))
    return set(paths.avoided)


@pytest.mark.parametrize(
    ("a", "b", "avoided"),
    [
        (0.0001, 0.003, set()),
        (0.0001, 0.004, {"b"}),
        (0.1, 0.2, set()),
        (0.1, 0.21, {"b"}),
        (0.1, None, {"b"}),
        (None, None, set()),
    ],
)
def test_a_worse_path_is_avoided_until_it_keeps_up(a, b, avoided):
    assert compare(paths := Paths(), 0, a=a, b=b) == avoided
    assert not compare(paths, 1, a=0.001, b=0.001)


def test_a_path_falls_behind_only_while_it_is_silent_and_the_broker_answers():
    paths = Paths()
    for began in range(3):
        compare(paths, began, a=0.25, b=None)
    assert (paths.seconds_behind("b", 0), paths.seconds_behind("b", 2)) == (2, 0.25)
    assert paths.seconds_behind("a", 0) < 0
    compare(paths, 3, a=None, b=None)
    compare(paths, 3.5, a=0.25, b=None)
    assert paths.seconds_behind("b", 0) == 0.25


def test_a_gateway_has_one_probe_at_a_time_unless_that_is_lost():
    paths = Paths()
    assert [paths.compare(["a"], now) for now in (0, 0.9, 1)] == [["a"], [], ["a"]]


def test_a_timeout_on_the_preferred_path_gives_the_others_a_chance():
    compare(paths := Paths(), 0, a=0.001, b=0.2)
    paths.timed_out("b")
    assert set(paths.avoided) == {"b"}
    paths.timed_out("a")
    assert not paths.avoided


def test_a_hanging_gateway_loses_even_to_a_far_one_until_that_falls_silent():
    paths, (near, far) = Paths(), (both := [Endpoint("near"), Endpoint("far")])
    near.is_connected = far.is_connected = True
    paths.avoided[far] = 0
    paths.stalled(near, passes_probes=True)
    assert paths.compare(both, 1) == [far]
    paths.ended(far, 1, 1.2, is_answered=True)
    paths.timed_out(far)
    paths.stalled(near, passes_probes=False)
    assert [*paths.worse(both)] == [near]
    paths.stalled(far, passes_probes=False)
    assert not paths.worse(both)


@pytest.mark.parametrize(("hanging", "connected"), [("ab", "ab"), ("a", "a"), ("a", "b")])
def test_a_gateway_counts_as_hanging_only_while_it_and_a_better_one_are_connected(
    hanging, connected
):
    paths = Paths()
    for name in hanging:
        paths.stalled(name, passes_probes=True)
    assert paths.compare(connected, 0) == [*connected]
    assert not paths.hanging


def test_a_gateway_that_has_left_the_group_is_forgotten():
    compare(paths := Paths(), 0, a=0.001, b=None)
    assert not compare(paths, 1, a=0.001)


@pytest.mark.parametrize("is_answered", [True, False])
def test_an_ejected_gateway_beats_a_broken_path_but_not_a_slow_one(is_answered):
    paths, (near, far) = Paths(), (both := [Endpoint("near"), Endpoint("far")])
    near.is_connected = far.is_connected = True
    paths.compare(both, 0)
    paths.ended(near, 0, 0.001, is_answered=True)
    paths.ended(far, 0, 0.2, is_answered=is_answered)
    assert [*paths.worse(both)] == [far]
    near.is_ejected = True
    assert [*paths.worse(both)] == ([] if is_answered else [far])
    near.is_connected = False
    assert not paths.worse(both)


def test_a_hanging_gateway_is_used_only_while_no_other_reaches_the_broker():
    paths = Paths()
    paths.stalled("a", passes_probes=True)
    compare(paths, 0, a=0.001, b=None, c=0.001)
    assert paths.excluded() == {"a"}
    compare(paths, 1, a=0.001, b=None, c=None)
    assert compare(paths, 2, a=0.001, b=None, c=None) == {"b", "c"}
    assert not paths.excluded()
    compare(paths, 3, a=0.001, b=None, c=0.001)
    assert paths.excluded() == {"a"}


def reasons(paths, gateways, began, *seconds):
    """Compare two paths like `compare`, the faster first, and return what would be logged."""
    found = []
    for gateway, after in zip(paths.compare(gateways, began), seconds, strict=False):
        now = began + (after or 0.5)
        paths.ended(gateway, began, now, is_answered=bool(after))
        found += paths.newly_worse(gateways).values()
    return found


@pytest.fixture
def gateways():
    both = [Endpoint("near"), Endpoint("far")]
    for one in both:
        one.is_connected = True
    return both


@pytest.mark.parametrize(("seconds", "word"), [(0.1, "slow"), (None, "silent")])
def test_a_worse_path_is_reported_once_until_it_recovers(gateways, seconds, word):
    paths = Paths()
    for began in (0, 3):
        (reason,) = reasons(paths, gateways, began, 0.001, seconds)
        assert word in reason
        assert not reasons(paths, gateways, began + 1, 0.001, seconds)
        assert not reasons(paths, gateways, began + 2, 0.001, 0.001)


@pytest.mark.parametrize("seconds", [(0.001, 0.01), (None, None)])
def test_neither_jitter_nor_a_paused_broker_is_reported(gateways, seconds):
    assert not reasons(Paths(), gateways, 0, *seconds)


def test_a_small_lag_is_reported_once_it_lasts(gateways):
    paths = Paths()
    counts = [len(reasons(paths, gateways, began, 0.001, 0.01)) for began in range(5)]
    assert counts == [0, 0, 0, 1, 0]


def test_a_hanging_gateway_is_reported(gateways):
    paths = Paths()
    paths.stalled(gateways[0], passes_probes=True)
    assert "hanging" in paths.newly_worse(gateways)[gateways[0]]
