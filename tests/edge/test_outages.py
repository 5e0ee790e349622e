"""The rules for health and balancing make no outage worse than its record, or than round robin.

Each situation runs in virtual time. ``outages.tsv`` has the failed calls and the mean seconds per
call of each run. After a deliberate change, record them again, and read the diff::

    python -m tests.edge.test_outages
"""

import csv
import itertools
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.support.outages import (
    NAMES,
    Row,
    Situation,
    State,
    edge,
    edge_streams,
    group,
    group_keys,
    group_streams,
    round_robin,
    simulate,
)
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
    "slow": (outage(slowdown=5), Expected(may_pause=4.1, failed_share=0.05)),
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

STOPPING = State(is_down=True, is_stopping=True)
SECONDS_LONG = {"workers": 40, "call_seconds": 4, "timeout": 20}
REPEATED = {
    BEGIN + 6 * number + after: state
    for number in range(6)
    for after, state in [(0, DOWN), (2.5, State(loses_checks=True)), (3, HEALTHY)]
}
WARMING = State(is_serving=False, shed=0.5, status=Status.UNAVAILABLE)
NEW_BATCH = Situation(
    {0: State(status=Status.NOT_FOUND)},
    workers=100,
    call_seconds=8,
    timeout=30,
    seconds=BEGIN + 6,
    quiet_seconds=BEGIN,
)

SITUATIONS = {name: situation for name, (situation, _) in TABLE.items()} | {
    "raising": outage(status=Status.UNKNOWN),
    "without its data": outage(status=Status.NOT_FOUND),
    "warming": Situation({BEGIN: WARMING, END: HEALTHY}),
    "announced stop": Situation(
        {6.5: State(is_serving=False), 8.5: STOPPING, END: HEALTHY}, **SECONDS_LONG
    ),
    "unannounced stop": Situation({8.5: STOPPING, END: HEALTHY}, **SECONDS_LONG),
    "repeated outages": Situation(REPEATED, seconds=40),
    "full of others' calls": Situation({BEGIN: State(queue=0)}, workers=8, foreign=0.7),
    "full of slow calls": Situation({BEGIN: State(queue=0)}, **SECONDS_LONG),
    "frozen for patient callers": Situation({BEGIN: State(is_frozen=True)}, timeout=60),
    "raising in batches": outage(status=Status.UNKNOWN)._replace(batch=12),
    "long calls in batches": Situation({}, **LONG_CALLS, batch=6),
    "others' long calls": Situation({}, **LONG_CALLS, foreign=0.5),
    "very long calls": Situation({}, workers=1, call_seconds=90, timeout=400, seconds=3_000),
    "hung while lookups miss": Situation(
        {BEGIN: State(hangs=True)}, timeout=15, seconds=BEGIN + 15, misses=0.95
    ),
    "without its data for long calls": Situation(
        {BEGIN: State(status=Status.NOT_FOUND)}, call_seconds=8, timeout=60, seconds=300
    ),
    "without its data for a new batch": NEW_BATCH,
    "without its data for a new batch on two servers": NEW_BATCH._replace(servers=2),
}

ROWS = [Row(*each) for each in itertools.product([False, True], [1, 2, 3], [0.5, 0.9, 1.2])]
CLIENTS = [(edge, "few"), (edge, "denied"), (edge, "many"), (group, "few")]
KINDS = [(front, "few") for front in (edge, group, edge_streams, group_streams, group_keys)]
ALL_CLIENTS = list(dict.fromkeys([*KINDS, *CLIENTS, (group, "denied"), (group, "missing")]))
RECORDS = Path(__file__).with_name("outages.tsv")


def runs(name):
    """Yield a situation's rows with their clients. All combinations would take many minutes."""
    situation = SITUATIONS[name]
    samples = [Row(False, 1, 0.5), Row(True, 1, 0.5), Row(True, 2, 0.9)]
    if "full" in name:
        samples.append(Row(True, 3, 1.2))
    has_rejections = name in ("slow", "shedding", "raising", "without its data")
    for row in ROWS:
        is_compared = name in TABLE and (situation.states or row.affected == len(NAMES))
        clients = CLIENTS if is_compared else []
        if row in samples:
            clients = clients + (ALL_CLIENTS if has_rejections else KINDS)
        if clients:
            yield row, list(dict.fromkeys(clients))


def column(front, callers):
    return f"{front.__name__}, {callers}"


def title_of(name, row):
    return f"{name}, {row.affected} {'proxied' if row.has_sidecar else 'direct'}, load {row.load}"


def record():
    with RECORDS.open("w") as file:
        columns = ["run", *itertools.starmap(column, ALL_CLIENTS)]
        writer = csv.DictWriter(file, columns, "-", delimiter="\t", lineterminator="\n")
        writer.writeheader()
        for name, situation in SITUATIONS.items():
            for row, clients in runs(name):
                line = {"run": title_of(name, row)}
                for front, callers in clients:
                    found = simulate(front, situation, row, callers)
                    line[column(front, callers)] = f"{found.failed} {found.mean_seconds:.2f}"
                writer.writerow(line)


def is_near(found, recorded):
    """Allow a little more than the record, as any change of a rule changes which calls meet."""
    failed, seconds = map(float, recorded.split())
    is_fast = found.failed < failed or found.mean_seconds <= 1.1 * seconds + 0.01
    return is_fast and found.failed <= 1.1 * failed + min(failed, 3)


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


def unmet(expected, found, baseline, row):
    """Yield what is wrong with the outcome of a run, given that of round robin."""
    if found.calls != baseline.calls or found.failed > failures_max(baseline, row, expected):
        yield f"{found.failed} of {found.calls} fail; by round robin {baseline.failed}"
    for number, changes in enumerate(found.changes.values()):
        if not is_timely(changes, row, expected if number < row.affected else Expected()):
            yield f"server {number} leaves and returns at {changes}"


@pytest.mark.sample("down", *(SITUATIONS.keys() - TABLE.keys()))
@pytest.mark.parametrize("name", SITUATIONS)
def test_servers_leave_and_return_in_time_and_no_more_calls_fail_than_recorded(name):
    lines = csv.DictReader(RECORDS.read_text().splitlines(), delimiter="\t")
    records, situation, wrong = {line["run"]: line for line in lines}, SITUATIONS[name], []
    for row, clients in runs(name):
        title, baseline = title_of(name, row), simulate(round_robin, situation, row, "few")
        for front, callers in clients:
            found, problems = simulate(front, situation, row, callers), []
            if not is_near(found, recorded := records[title][column(front, callers)]):
                problems.append(f"{found.failed} {found.mean_seconds:.2f}; recorded {recorded}")
            if name in TABLE and (front, callers) in CLIENTS:
                problems += unmet(TABLE[name][1], found, baseline, row)
            wrong += [f"{title}, {column(front, callers)}: {each}" for each in problems]
    assert not wrong, "\n".join(wrong)


@pytest.mark.parametrize("front", [edge_streams, group, group_streams])
def test_a_server_that_fails_with_any_status_gets_about_its_share(front):
    for status in Status:
        situation = Situation({0: State(status=status)}, seconds=10)
        found = simulate(front, situation, Row(False, 1, 0.5), "few")
        assert found.failed <= found.calls / 3 + 6, status


@pytest.mark.parametrize("front", [edge, edge_streams, group, group_streams])
def test_a_batch_is_spread_over_servers_that_work_on_long_calls(front):
    arrivals = [(1.5, "x", b"13")] * 2 + [(14, "x", b"1")] * 10
    found = simulate(front, Situation({}, 1, timeout=30), Row(False, 3, 0), "few", arrivals)
    assert (found.calls, found.failed) == (12, 0)
    assert not any(found.changes.values())


def test_idle_streams_do_not_keep_a_frozen_server_in_service():
    situation = Situation({5.5: State(is_frozen=True)}, timeout=100)
    found = simulate(group_streams, situation, Row(True, 1, 0), "few", [(1, "x", b"90")] * 3)
    (left_at,) = found.changes["a"]
    assert left_at < 13.1


def test_the_acknowledgements_of_a_proxy_do_not_delay_an_ejection(monkeypatch):
    each_second = property(lambda connection: connection._loop.now() % 1 < 0.01)
    monkeypatch.setattr("tests.support.outages.Connection._has_unread_input", each_second)
    found = simulate(edge, Situation({0.5: State(is_frozen=True)}), Row(True, 1, 0.5), "few")
    (left_at,) = found.changes["a"]
    assert left_at < 8.1


def test_a_server_returns_as_soon_after_each_outage_as_after_the_first():
    found = simulate(group, SITUATIONS["repeated outages"], Row(True, 1, 0.5), "few")
    ends = [at for at, state in REPEATED.items() if state == HEALTHY]
    for end, back in zip(ends, found.changes["a"][1::2], strict=True):
        assert end <= back < end + 1.1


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


if __name__ == "__main__":
    record()
