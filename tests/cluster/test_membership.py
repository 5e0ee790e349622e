"""The member list and its events, which both membership protocols share."""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace
from typing import Any, cast

import hypothesis
import pytest
from hypothesis import strategies as st

from ztransport._cluster import base as membership
from ztransport._cluster.base import MemberEvents, Roster, changes, encoded
from ztransport._cluster.views import Member

OWN = Member("own", "127.0.0.1:1", "alive", 1, 0, {})
OTHER = Member("other", "127.0.0.1:2", "alive", 1, 0, {})
states = st.sampled_from(["alive", "suspect", "dead", "left"])
member_updates = st.builds(
    Member,
    name=st.sampled_from(["own", "b", "c", "d"]),
    address=st.just("127.0.0.1:1"),
    state=states,
    generation=st.integers(1, 2),
    incarnation=st.integers(0, 2),
    properties=st.sampled_from([{}, {"k": b"v"}]),
)


def reader(roster: Roster) -> MemberEvents:
    return MemberEvents(cast("Any", SimpleNamespace(_roster=roster, _ended=False)))


def read(events: MemberEvents) -> list[tuple[str, str]]:
    return [(event.kind, event.member.name) for event in iter(events._take, None)]


def test_a_new_event_reader_first_gets_a_joined_event_for_each_current_member() -> None:
    roster = Roster(OWN)
    roster.put(OTHER)
    assert read(reader(roster)) == [("joined", "other")]
    assert [member.name for member in roster.members] == ["other", "own"]
    roster.put(replace(OWN, properties={"k": b"v"}))
    assert roster.own.properties == {"k": b"v"}


@pytest.mark.parametrize(
    ("now", "kinds"),
    [
        (replace(OTHER, state="suspect"), ["suspected"]),
        (replace(OTHER, state="dead"), ["failed"]),
        (replace(OTHER, state="left"), ["left"]),
        (replace(OTHER, properties={"k": b""}), ["updated"]),
        (replace(OTHER, address="127.0.0.1:3"), ["updated"]),
        (replace(OTHER, incarnation=1), []),
        (replace(OTHER, generation=2), ["failed", "joined"]),
        (replace(OTHER, generation=2, state="dead"), ["failed"]),
        (OTHER, []),
    ],
)
def test_each_member_state_change_maps_to_its_event_kinds(now: Member, kinds: list[str]) -> None:
    assert [event.kind for event in changes(OTHER, now)] == kinds
    assert all(event.member.name == "other" for event in changes(OTHER, now))


def test_a_suspected_member_that_turns_out_alive_yields_an_updated_event() -> None:
    suspected = replace(OTHER, state="suspect")
    assert [event.kind for event in changes(suspected, replace(OTHER, incarnation=1))] == [
        "updated"
    ]


def test_unread_changes_of_a_member_are_coalesced() -> None:
    roster = Roster(OWN)
    events = reader(roster)
    roster.put(OTHER)
    roster.put(replace(OTHER, state="suspect"))
    assert read(events) == [("joined", "other")]
    roster.put(OTHER)
    roster.put(replace(OTHER, state="dead"))
    assert read(events) == [("failed", "other")]
    roster.put(OTHER)
    roster.put(replace(OTHER, state="left"))
    assert read(events) == [("joined", "other"), ("left", "other")], (
        "a join and leave that were both unread"
    )


def test_unread_events_of_members_that_joined_and_left_are_bounded(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(membership, "PASSED_MEMBERS_MAX", 2)
    roster = Roster(OWN)
    events = reader(roster)
    for name in ("stays", "b", "c", "d"):
        roster.put(replace(OTHER, name=name))
    for name in ("b", "c", "d"):
        roster.put(replace(OTHER, name=name, state="left"))
    expected = [("joined", "stays")]
    expected += [(kind, name) for name in ("c", "d") for kind in ("joined", "left")]
    assert read(events) == expected
    assert not events._passed


@pytest.mark.slow
@hypothesis.given(st.lists(st.one_of(member_updates, st.none()), max_size=60))
def test_a_slow_event_reader_ends_up_with_the_current_member_list(
    steps: list[Member | None],
) -> None:
    """A step of None means that the reader consumes its pending events."""
    roster = Roster(OWN)
    events = reader(roster)
    present: dict[str, Member] = {}

    def follow() -> None:
        for event in iter(events._take, None):
            if event.kind in ("failed", "left"):
                del present[event.member.name]
            else:
                assert (event.kind == "joined") == (event.member.name not in present)
                present[event.member.name] = event.member

    for step in steps:
        if step is None:
            follow()
        else:
            roster.put(step)
        assert len(events._unread) <= 3
    follow()
    left = {member.name: member for member in roster.members if member.name != "own"}
    shown = {name: (m.state, m.generation, m.properties) for name, m in present.items()}
    assert shown == {name: (m.state, m.generation, m.properties) for name, m in left.items()}


def test_property_values_are_encoded_as_utf8_bytes() -> None:
    assert dict(encoded({"b": "ä", "a": b"\0"})) == {"a": b"\0", "b": "ä".encode()}
    assert dict(encoded(None)) == {}


def test_a_slow_reader_sees_a_graceful_restart_as_a_leave_and_a_join() -> None:
    roster = Roster(OWN)
    roster.put(OTHER)
    read(events := reader(roster))
    roster.put(replace(OTHER, state="left"))
    roster.put(replace(OTHER, generation=OTHER.generation + 1))
    assert read(events) == [("left", "other"), ("joined", "other")]
