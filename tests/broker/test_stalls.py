"""A full partition cuts off a subscriber that has stalled, and none that makes progress."""

import pytest
import trio
import trio.testing

import ztransport as zt
from tests.support import roles
from tests.support.slow_link import slow_link
from tests.support.waiting import HANG_SECONDS, until
from ztransport.pubsub import subscribe
from ztransport.topics import Topics

STALL_SECONDS = 1.5
RATE = 200_000


@pytest.mark.parametrize("is_direct", [True, False])
@pytest.mark.parametrize("credit_timeout", [None, 5])
def test_a_message_from_a_subscriber_restarts_its_timeout(is_direct, credit_timeout):
    async def main():
        async with (
            roles.broker(Topics(queue_messages_max=99), credit_timeout=credit_timeout) as broker,
            roles.gateway(broker.node.address) as gateway,
            roles.client(
                (broker if is_direct else gateway).node.address, stream_window_count=64
            ) as peer,
            peer.open_stream("subscribe", b"jobs") as stream,
        ):
            await anext(stream)
            assert (queue := broker.topics.partition(b"jobs", {})).append([b""] * 100) == 99
            for _ in range(3):
                await stream.send(b"")
                await stream.acknowledged(stream.sent_count)
                await trio.testing.wait_all_tasks_blocked()
                clock.jump(4.9)
                await trio.testing.wait_all_tasks_blocked()
                assert queue.subscribers_count == 1
            clock.jump(0.2)
            with pytest.raises(zt.Overloaded, match="acknowledged nothing"):
                await stream.acknowledged(9)

    trio.run(main, clock=(clock := trio.testing.MockClock()))


@pytest.fixture
def _stall_soon(monkeypatch):
    monkeypatch.setattr("ztransport.broker._server.CREDIT_TIMEOUT_SECONDS", STALL_SECONDS)


async def keep_full(topics, numbers, message):
    """Offer messages to partitions of the topic "jobs", as publishers that retry would."""
    while True:
        for number in numbers:
            topics.partition(b"jobs", {"partition": b"%d" % number}).append([message] * 9)
        await trio.sleep(0.05)


def cuts(*brokers):
    return sum(sum(broker._cuts.values()) for broker in brokers)


@pytest.mark.slow
@pytest.mark.usefixtures("_stall_soon")
@pytest.mark.parametrize("size", [0, 4 << 20], ids=["small", "beyond the connection's credit"])
async def test_a_subscriber_keeps_the_partitions_that_wait_for_their_turn(size):
    even, odd = (Topics(partitions=12, queue_messages_max=4) for _ in range(2))
    async with (
        roles.broker(even, drain_timeout=0) as first,
        roles.broker(odd, drain_timeout=0) as second,
        roles.gateway(
            first.node.address, second.node.address, partitions=12, drain_timeout=0
        ) as gateway,
        roles.client(gateway.node.address) as peer,
        subscribe(peer, "jobs") as jobs,
        trio.open_nursery() as publishers,
    ):
        publishers.start_soon(keep_full, even, range(0, 12, 2), bytes(size))
        publishers.start_soon(keep_full, odd, range(1, 12, 2), bytes(size))
        for _ in range(24):
            await anext(jobs)
            await trio.sleep(STALL_SECONDS / 8)
            jobs.acknowledge()
        assert cuts(first, second) == 0
        await until(lambda: cuts(first) and cuts(second))  # The program has stopped reading.
        publishers.cancel_scope.cancel()


@pytest.mark.slow
@pytest.mark.usefixtures("_stall_soon")
async def test_a_slow_link_is_no_stall_until_it_freezes():
    async def trial(is_direct, partitions, credit_timeout):
        topics = Topics(partitions=partitions, queue_messages_max=2)
        photo = bytes(int(2 * STALL_SECONDS * RATE / partitions))
        async with (
            roles.broker(topics, drain_timeout=0, credit_timeout=credit_timeout) as broker,
            roles.gateway(broker.node.address, partitions=partitions, drain_timeout=0) as gateway,
        ):
            with slow_link((broker if is_direct else gateway).node.address, down=RATE) as link:
                async with (
                    roles.client(link.address) as peer,
                    subscribe(peer, "jobs") as jobs,
                    trio.open_nursery() as publishers,
                ):
                    publishers.start_soon(keep_full, topics, range(partitions), photo)
                    await roles.take(jobs, partitions)
                    assert cuts(broker) == 0, (is_direct, partitions, credit_timeout)
                    link.freeze()
                    await until(lambda: cuts(broker))
                    publishers.cancel_scope.cancel()

    with trio.fail_after(HANG_SECONDS):
        async with trio.open_nursery() as trials:
            for is_direct in (True, False):
                trials.start_soon(trial, is_direct, 1, None)
                trials.start_soon(trial, is_direct, 1, STALL_SECONDS)
                trials.start_soon(trial, is_direct, 4, None)
