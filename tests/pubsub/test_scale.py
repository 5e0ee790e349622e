"""What a subscriber costs grows no faster than its work, also with many partitions."""

import copy
import itertools
import operator
import pickle
import tracemalloc
from contextlib import AsyncExitStack

import pytest
import trio

from tests.support import roles
from tests.support.links import linked
from tests.support.positions import without_stamps
from tests.support.waiting import until
from ztransport.broker import OFFSET
from ztransport.pubsub import Delivery, publish, subscribe
from ztransport.pubsub._cursor import Cursor
from ztransport.pubsub._delivery import LazyDelivery
from ztransport.pubsub._positions import COPIED_PARTITIONS_MAX, TopicPosition
from ztransport.pubsub._source import Source
from ztransport.topics import Topics


@pytest.mark.slow
async def test_one_retry_serves_all_partitions_of_a_dead_broker_but_of_no_other(monkeypatch):
    pauses, tries, opening = [], [], Source._open

    async def pause(seconds):
        if seconds == 3_600:
            pauses.append(event := trio.Event())
            await event.wait()
        return False

    def subscribed(number):
        return sum(partition.subscribers_count for partition in topics[number])

    monkeypatch.setattr("ztransport.gateway._server.REDIAL_SECONDS", 0.02)
    monkeypatch.setattr(Source, "jittered_pause", lambda _: 3_600)
    monkeypatch.setattr(Source, "_open", lambda *both: tries.append(0) or opening(*both))
    topics = [Topics(None, partitions=12) for _ in range(3)]
    async with AsyncExitStack() as stack:
        enter = stack.enter_async_context
        brokers = [await enter(roles.broker(each, drain_timeout=0)) for each in topics]
        links = [await enter(linked(broker.node.address)) for broker in brokers]
        for link in links[1:]:
            link.cut()
        gateway = await enter(roles.gateway(*(link.address for link in links), partitions=12))
        peer = await enter(roles.client(gateway.node.address))
        monkeypatch.setattr(type(peer), "_closes_within", lambda _, seconds: pause(seconds))
        monkeypatch.setattr("ztransport.pubsub._merge._SILENCE_SECONDS", 3_600)
        for topic in "ab":
            await enter(subscribe(peer, topic, durable=False))
        assert len(pauses) == 2  # One for each dead broker, not for each of their 16 readers.

        def retry_once():
            due, pauses[:] = pauses[:], []
            for event in due:
                event.set()

        tries.clear()
        retry_once()
        await until(lambda: len(pauses) >= 2)
        await peer.request("epoch", b"")
        assert len(tries) == len(pauses) == 2
        links[2].restore()
        await until(lambda: 2 in gateway.brokers.peers)
        retry_once()
        await until(lambda: subscribed(2) >= 6)
        retry_once()  # This ends the pause that had begun before the first success.
        await until(lambda: subscribed(2) == 8)
        assert subscribed(1) == 0


@pytest.mark.slow
@pytest.mark.parametrize("extra", [-1, 0, 1])
async def test_each_delivery_keeps_its_own_position_however_many_partitions_there_are(extra):
    count = COPIED_PARTITIONS_MAX + extra
    async with roles.served(topics := Topics(None, partitions=count)) as (_, peer):
        for number in [0, 31, 32, count - 1] * 2:
            await publish(peer, "jobs", b"%d" % number, partition=number)
        async with subscribe(peer, "jobs", hold=True) as jobs:
            held = [await anext(jobs) for _ in range(8)]
            jobs.acknowledge(*pickle.loads(pickle.dumps(held)))
            assert not jobs._has_unacknowledged()
    offsets = [0] * count
    for delivery in held:
        offsets[int(delivery.payload)] += 1
        parts = b"".join(OFFSET.pack(offset) + topics.epoch for offset in offsets)
        assert without_stamps(delivery.position) == b"*" + parts
        assert isinstance(delivery, LazyDelivery) == (extra > 0)
        assert delivery.partition == int(delivery.payload)


def test_held_positions_of_many_partitions_share_most_of_their_memory():
    position = TopicPosition()
    for _ in range(1_000):
        position.append(b"")
    before = position.share(0)
    position.store(999, Cursor(7, b"an epoch"))
    tracemalloc.start()
    try:
        held = [position.share(number) for number in range(1_000)]
        size, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert size < len(held) * len(position.data) / 10
    assert b"".join(held[0]) == position.data != b"".join(before)


def test_a_lazy_delivery_behaves_like_the_equal_named_tuple():
    plain, lazy = Delivery(b"tea", 7, b"*12"), LazyDelivery(b"tea", 7, (0, (b"*", b"12")))
    uses = [
        *(tuple, list, repr, hash, len, copy.copy, copy.deepcopy),
        lambda each: pickle.loads(pickle.dumps(each)),
        *(operator.itemgetter(key) for key in (0, 2, -1, slice(1, None))),
        lambda each: [*reversed(each), *each, each.position, b"*12" in each],
        lambda each: (each.index(b"*12"), each.count(b"*12"), each * 2, 2 * each),
        lambda each: (each + plain, tuple(plain) + each, each + each),
        lambda each: (each._asdict(), each._replace(offset=8).position),
    ]
    for use in uses:
        assert use(lazy) == use(plain)
    others = [plain, lazy, tuple(plain), plain._replace(position=b"*2")]
    for name, other in itertools.product(["eq", "ne", "lt", "le", "gt", "ge"], others):
        compare = getattr(operator, name)
        assert compare(lazy, other) == compare(plain, tuple(other))
        assert compare(other, lazy) == compare(tuple(other), plain)
