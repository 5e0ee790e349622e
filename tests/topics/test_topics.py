"""A partition's queue, checked against a model under random operations."""

from __future__ import annotations

import sys
from contextlib import ExitStack
from typing import Any

import pytest
import trio
import trio.testing
from hypothesis import given
from hypothesis import strategies as st

from ztransport.topics import Partition, Subscription
from ztransport.topics._partition import queue_of

MESSAGES_MAX, BYTES_MAX, SUBSCRIPTIONS_MAX = 7, 40, 3

BATCHES = st.lists(st.integers(0, 12).map(bytes), max_size=9)
STEPS = st.lists(
    st.one_of(
        st.tuples(st.just("append"), BATCHES),
        st.tuples(st.just("append_one"), st.integers(0, 12).map(bytes)),
        st.tuples(st.just("subscribe"), st.none()),
        st.tuples(st.just("leave"), st.integers(0, 2)),
        st.tuples(st.just("acknowledge"), st.tuples(st.integers(0, 2), st.integers(0, 9))),
    ),
    max_size=40,
)


class Model:
    """Records every accepted message, and each present subscriber's acknowledged offset."""

    def __init__(self) -> None:
        self.partition = Partition(MESSAGES_MAX, BYTES_MAX, SUBSCRIPTIONS_MAX)
        self.taken: list[bytes] = []
        self.present: list[tuple[ExitStack, Subscription]] = []

    def append(self, batch: list[bytes]) -> None:
        kept = self.taken[self.partition.begin :]
        fitting = [
            count
            for count in range(len(batch) + 1)
            if len(kept) + count <= MESSAGES_MAX
            and sum(map(len, kept + batch[:count])) <= BYTES_MAX
        ]
        assert self.partition.append(batch) == max(fitting)
        self.taken += batch[: max(fitting)]

    def append_one(self, message: bytes) -> None:
        queued = [*self.taken[self.partition.begin :], message]
        fits = len(queued) <= MESSAGES_MAX and sum(map(len, queued)) <= BYTES_MAX
        assert queue_of(self.partition).has_space_for(message) == fits
        if fits:
            assert self.partition.append([message]) == 1
            self.taken.append(message)

    def subscribe(self, _: None) -> None:
        if len(self.present) < SUBSCRIPTIONS_MAX:
            stack = ExitStack()
            subscription = stack.enter_context(self.partition.subscribe())
            assert subscription.offset == self.partition.begin
            self.present.append((stack, subscription))

    def leave(self, index: int) -> None:
        if index < len(self.present):
            self.present.pop(index)[0].close()

    def acknowledge(self, which: tuple[int, int]) -> None:
        index, more = which
        if index < len(self.present):
            subscription = self.present[index][1]
            offset = min(subscription.offset + more, self.partition.end)
            self.partition.acknowledge(subscription, offset)


@pytest.mark.slow
@given(STEPS)
def test_a_partition_keeps_exactly_the_unacknowledged_messages_within_its_limits(
    steps: list[tuple[str, Any]],
) -> None:
    model = Model()
    partition = model.partition
    for name, argument in steps:
        before = partition.begin
        getattr(model, name)(argument)
        assert partition.end == len(model.taken)
        assert partition.read(partition.begin, 99) == model.taken[partition.begin :]
        offsets = [subscription.offset for _, subscription in model.present]
        assert partition.begin == min(offsets, default=partition.begin) >= before
        assert len(partition) <= MESSAGES_MAX
        assert sum(map(len, model.taken[partition.begin :])) <= BYTES_MAX


async def test_a_message_larger_than_the_whole_queue_does_not_make_the_queue_full() -> None:
    partition = Partition(MESSAGES_MAX, BYTES_MAX, SUBSCRIPTIONS_MAX)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(partition.wait_full)
        await trio.testing.wait_all_tasks_blocked()
        assert partition.append([b"x", bytes(BYTES_MAX + 1)]) == 1
        await trio.testing.wait_all_tasks_blocked()
        assert nursery.child_tasks
        assert partition.append([bytes(BYTES_MAX)]) == 0


def test_acknowledged_messages_are_freed_at_once_but_the_queue_is_shifted_only_rarely() -> None:
    partition, message = Partition(1_024, 1 << 20, 1), bytes(100)
    partition.append([message] * 1_024)
    references, sizes = sys.getrefcount(message), set()
    with partition.subscribe() as subscription:
        for offset in range(1, 1_025):
            partition.acknowledge(subscription, offset)
            assert sys.getrefcount(message) == references - offset
            assert partition.read(offset - 1, 1) == []
            sizes.add(len(queue_of(partition)._messages))
    assert len(sizes) <= 12


async def test_wait_beyond_returns_once_its_offset_is_queued() -> None:
    partition = Partition(MESSAGES_MAX, BYTES_MAX, SUBSCRIPTIONS_MAX)
    async with trio.open_nursery() as nursery:
        for offset in range(3):
            nursery.start_soon(partition.wait_beyond, offset)
        for waiting in (3, 2, 1):
            await trio.testing.wait_all_tasks_blocked()
            assert len(nursery.child_tasks) == waiting
            partition.append([b"x"])


def test_a_bound_may_be_written_as_a_float() -> None:
    bound: Any = 1e1
    partition = Partition(bound, BYTES_MAX, SUBSCRIPTIONS_MAX)
    assert [partition.append([b""] * 6) for _ in range(3)] == [6, 4, 0]


def full_for_absent_subscribers(messages_max, bytes_max):
    """Return a queue of 4 messages of 10 bytes, kept only for subscribers at offsets 0 and 2."""
    partition = Partition(messages_max, bytes_max, SUBSCRIPTIONS_MAX)
    with (
        partition.subscribe() as present,
        partition.subscribe("behind"),
        partition.subscribe("ahead") as ahead,
    ):
        assert partition.append(4 * [bytes(10)]) == 4
        partition.acknowledge(ahead, 2)
        partition.acknowledge(present, 4)
    return partition


@pytest.mark.parametrize("limits", [(4, 1_000), (1_000, 40)], ids=["messages", "bytes"])
@pytest.mark.parametrize(
    ("offered", "queued", "absent"), [(0, 0, 2), (1, 1, 1), (2, 2, 1), (3, 3, 0), (5, 4, 0)]
)
async def test_a_full_queue_gives_up_only_the_places_whose_space_it_needs(
    limits, offered, queued, absent
):
    partition = full_for_absent_subscribers(*limits)
    assert partition.append(offered * [bytes(10)]) == queued
    assert partition.absent_count == absent


@pytest.mark.parametrize(
    ("size", "queued", "absent"), [(20, 1, 1), (21, 1, 0), (40, 1, 0), (41, 0, 2)]
)
async def test_a_message_costs_places_only_if_it_fits_into_the_empty_queue(size, queued, absent):
    partition = full_for_absent_subscribers(1_000, 40)
    assert (partition.append([bytes(size)]), partition.absent_count) == (queued, absent)
