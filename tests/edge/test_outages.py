"""The rules for health and balancing make no outage worse than plain round robin would.

Each situation runs in virtual time, in every combination of `ROWS`. Run this file with ``-rP`` to
see the failed calls.
"""

import itertools
from typing import NamedTuple

import pytest

from tests.support.outages import NAMES, Row, Situation, State, edge, group, round_robin, simulate
from ztransport.grpc import Status

pytestmark = pytest.mark.slow

BEGIN, END = 2.5, 17.5
PAUSES_MAX = 15
HEALTHY, DOWN = State(), State(is_down=True)


class Expected(NamedTuple):
    """The most seconds until an affected server leaves the service, and until it returns."""

    leaves: float | None = None
    """From `BEGIN`. With `None` it never leaves, unless it `may_pause`."""
    leaves_behind_sidecar: float | None = None
    returns: float = 1.1
    """From `END`."""
    may_pause: float = 0.0
    """The longest time for which it may be out of service instead."""
    failed_share: float = 1.0
    """At half load with one server affected, the failed calls as a share of round robin's."""


def outage(**state):
    return Situation({BEGIN: State(**state), END: HEALTHY})


FLAPS = {BEGIN + 1.7 * number: (DOWN, HEALTHY)[number % 2] for number in range(10)}
LOST_CHECK = {BEGIN: DOWN, END - 0.5: State(loses_checks=True), END: HEALTHY}
LONG_CALLS = {"workers": 1, "call_seconds": 15, "timeout": 120, "seconds": 1_000}

TABLE = {
    "healthy": (Situation({}), Expected()),
    "busy with long calls": (Situation({}, **LONG_CALLS), Expected(may_pause=23)),
    "slow": (outage(slowdown=5), Expected(may_pause=3.5, failed_share=0.05)),
    "full": (outage(queue=0), Expected()),
    "without a health service": (outage(has_health_service=False, queue=0), Expected()),
    "shedding": (outage(shed=0.5), Expected(may_pause=4.1)),
    "failing at once": (outage(status=Status.UNAVAILABLE), Expected()),
    "exhausted": (outage(status=Status.RESOURCE_EXHAUSTED), Expected()),
    "down": (outage(is_down=True), Expected(1.1, 1.1, failed_share=0.3)),
    "frozen": (outage(is_frozen=True), Expected(4.1, 8.1, failed_share=0.3)),
    "flapping": (Situation(FLAPS), Expected(may_pause=2.5)),
    "recovering": (Situation(LOST_CHECK), Expected(1.1, 1.1, failed_share=0.3)),
}

ROWS = [Row(*each) for each in itertools.product([False, True], [1, 2, 3], [0.5, 0.9, 1.2])]
CLIENTS = [(edge, "few"), (edge, "denied"), (edge, "many"), (group, "few")]


def failures_max(baseline, row, expected):
    share = expected.failed_share if (row.affected, row.load) == (1, 0.5) else 1.0
    return 1.1 * share * baseline.failed + max(5, 0.03 * baseline.calls)


def is_timely(changes, row, expected):
    """Whether a server has left and returned in time, given the times of both in turn."""
    leaves = expected.leaves_behind_sidecar if row.has_sidecar else expected.leaves
    if leaves is None:
        pauses = [back - out for out, back in zip(changes[::2], changes[1::2], strict=False)]
        is_brief = all(each < expected.may_pause for each in pauses)
        return len(changes) % 2 == 0 and is_brief and len(pauses) <= PAUSES_MAX
    if row.has_sidecar and row.affected == len(NAMES):
        # With no better server, all stay in service. The first to recover briefly ejects the rest.
        is_back = len(changes) % 2 == 0 and all(each < END + 4.1 for each in changes)
        return is_back and sum(each < END - 2 for each in changes) % 2 == 0
    is_back = len(changes) == 2 and END <= changes[1] < END + expected.returns
    return is_back and BEGIN < changes[0] < BEGIN + leaves


@pytest.mark.parametrize("name", TABLE)
def test_servers_leave_and_return_in_time_and_no_more_calls_fail_than_by_round_robin(name):
    situation, expected = TABLE[name]
    wrong = []
    for row in [each for each in ROWS if situation.states or each.affected == len(NAMES)]:
        baseline = simulate(round_robin, situation, row, "few")
        for front, callers in CLIENTS:
            found = simulate(front, situation, row, callers)
            title = f"{name}, {row}, {front.__name__}, {callers}"
            print(
                line := f"{title}: {found.failed} of {found.calls}; round robin {baseline.failed}"
            )
            if found.calls != baseline.calls or found.failed > failures_max(
                baseline, row, expected
            ):
                wrong.append(line)
            for number, changes in enumerate(found.changes.values()):
                if not is_timely(changes, row, expected if number < row.affected else Expected()):
                    wrong.append(f"{title}: server {number} leaves and returns at {changes}")
    assert not wrong, "\n".join(wrong)


@pytest.mark.parametrize("front", [edge, group])
def test_a_server_that_stops_behind_a_sidecar_leaves_while_it_finishes_its_calls(front):
    states = {10.5: State(is_down=True, is_stopping=True)}
    situation = Situation(states, workers=100, call_seconds=8, timeout=20)
    (left_at,) = simulate(front, situation, Row(True, 1, 0.5), "few").changes["a"]
    assert left_at < 12.1


@pytest.mark.parametrize("front", [edge, group])
def test_nearly_idle_servers_stay_in_service_if_the_checks_of_all_hang(front):
    situation = Situation({BEGIN: State(loses_checks=True)}, seconds=200)
    for changes in simulate(front, situation, Row(True, 3, 0.01), "few").changes.values():
        assert len(changes) % 2 == 0
        assert all(each < 20 for each in changes)
