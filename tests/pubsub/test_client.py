"""What `publish` and `subscribe` promise about retries, fairness, their ends and their log."""

import itertools
import zlib

import pytest
import trio
import trio.testing

import ztransport as zt
from tests.support import broker_parts, roles
from tests.support.broker_parts import backlog
from tests.support.waiting import until
from ztransport._broker import refusals, wire
from ztransport.pubsub import _names, _source, publish, subscribe
from ztransport.topics import Topics

both_kinds = pytest.mark.parametrize("partition", [0, "all"])


class FullBroker:
    """Refuses every message in virtual time, and records the time and timeout of each attempt."""

    def __init__(self):
        self.attempts = []

    async def request(self, *_, timeout, **__):
        self.attempts.append((trio.current_time(), timeout))
        raise zt.Overloaded(refusals.QUEUE_FULL)

    async def _closes_within(self, seconds):
        await trio.sleep(seconds)
        return trio.current_time() > 100


@pytest.mark.parametrize(
    ("options", "end"), [({}, 30), ({"timeout": 3}, 3), ({"timeout": None}, None)]
)
def test_publishing_backs_off_and_all_attempts_share_one_timeout(options, end, monkeypatch):
    async def main():
        await trio.sleep(7)
        with pytest.raises(zt.Overloaded):
            await publish(broker, "jobs", b"", **options)

    broker = FullBroker()
    for clock in ("monotonic", "now"):
        monkeypatch.setattr(f"ztransport.pubsub._client.{clock}", trio.current_time)
    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
    times, timeouts = zip(*broker.attempts, strict=True)
    pauses = [later - earlier for earlier, later in itertools.pairwise(times)]
    assert pauses[:7] == pytest.approx([0.02, 0.04, 0.08, 0.16, 0.32, 0.5, 0.5])
    if end is None:
        assert (set(timeouts), round(times[-1])) == ({None}, 100)
    else:
        assert timeouts == pytest.approx([7 + end - time for time in times])
        assert 0.5 <= timeouts[-1] < 1


@pytest.mark.parametrize("key", ["é", "é".encode(), "b"])
async def test_a_key_selects_the_partition_of_its_crc(key):
    number = zlib.crc32(key.encode() if isinstance(key, str) else key) % 7
    async with roles.served(Topics(None, partitions=7)) as (_, peer):
        await publish(peer, "tâches", memoryview(b"keyed"), key=key)
        await publish(peer, "tâches.x", b"another topic", key=key)
        await publish(peer, "tâches", bytearray(), partition=number)
        async with subscribe(peer, "tâches", partition=number) as jobs:
            assert [one[:2] for one in await roles.take(jobs, 2)] == [(b"keyed", 0), (b"", 1)]
        with pytest.raises(zt.ConfigurationError, match="not both"):
            await publish(peer, "jobs", b"", key=key, partition=0)


@pytest.mark.parametrize("partitions", [2, 3])
async def test_a_long_backlog_starves_no_other_partition(partitions):
    async with roles.served(topics := Topics(None, partitions=partitions)) as (broker, peer):
        for number in range(partitions):
            await roles.publish(peer, b"jobs", [b"%d" % number] * 30, partition=b"%d" % number)
        async with subscribe(peer, "jobs", partition="all") as jobs:
            await until(lambda: all(one.sent_count > 30 for one in broker_parts.streams(broker)))
            await peer.request("epoch", b"")
            got = await roles.take(jobs, 20)
            jobs.acknowledge()
        await until(lambda: backlog(*topics) == 30 * partitions - 20)
    for number in range(partitions):
        offsets = [one.offset for one in got if one.payload == b"%d" % number]
        assert offsets[:2] == [0, 1]


@pytest.mark.parametrize(("patience", "subscribed"), [(0.01, 1), (3_600, 2)])
async def test_a_whole_topic_waits_for_a_slow_broker_but_not_for_a_silent_one(
    patience, subscribed, monkeypatch
):
    async def delay_one(stream):
        if stream.metadata["partition"] == b"1":
            if subscribed == 1:
                await has_begun.wait()
            for _ in range(20):
                await peer.request("epoch", b"")
        await broker_parts.serve_subscriber(broker, stream)

    monkeypatch.setattr("ztransport.pubsub._merge._SILENCE_SECONDS", patience)
    has_begun = trio.Event()
    async with roles.served(topics := Topics(None, partitions=2)) as (broker, peer):
        broker.node.handle_stream("subscribe", delay_one)
        async with subscribe(peer, "jobs", partition="all") as jobs:
            assert sum(one.subscribers_count for one in topics) == subscribed
            has_begun.set()
            await publish(peer, "jobs", b"late", partition=1)
            assert (await anext(jobs)).payload == b"late"


@both_kinds
async def test_a_cancelled_subscriber_gets_only_its_unfinished_message_again(partition):
    async with roles.served(topics := Topics(None, queue_messages_max=9)) as (_, peer):
        (queue := topics.partition(b"jobs", {})).append([b""] * 3)
        with trio.CancelScope() as scope:
            async with subscribe(peer, "jobs", partition=partition) as jobs:
                await roles.take(jobs, 2)
                scope.cancel()
                await trio.sleep_forever()
        await until(lambda: queue.absent_count)
        async with subscribe(peer, "jobs", partition=partition) as jobs:
            assert (await anext(jobs)).offset == 1


@both_kinds
async def test_the_end_of_the_block_ends_another_tasks_loop_and_keeps_the_place(partition):
    async def read():
        assert [job async for job in jobs] == []

    async with roles.served(topics := Topics(None)) as (_, peer):
        async with (
            trio.open_nursery() as nursery,
            subscribe(peer, "jobs", partition=partition) as jobs,
        ):
            nursery.start_soon(read)
            await trio.testing.wait_all_tasks_blocked()
        await jobs.unsubscribe()
        await until(lambda: topics.partition(b"jobs", {}).absent_count)
        assert (peer._node_token, b"jobs", "") not in _names._claims


async def test_a_second_reading_task_is_refused():
    async with (
        roles.served() as (_, peer),
        subscribe(peer, "jobs") as jobs,
        trio.open_nursery() as nursery,
    ):
        nursery.start_soon(jobs.__anext__)
        await trio.testing.wait_all_tasks_blocked()
        with pytest.raises(zt.ConfigurationError, match="one reader at a time"):
            await anext(jobs)
        await publish(peer, "jobs", b"")


async def test_a_server_that_sends_no_position_is_no_broker():
    async def send_offset(stream):
        await stream.send(bytes(8))

    async with roles.served() as (broker, peer):
        broker.node.handle_stream("subscribe", send_offset)
        with pytest.raises(zt.NotSupported, match="subscribe at a broker"):
            async with subscribe(peer, "jobs"):
                pass


@pytest.mark.parametrize(
    "error", [zt.Overloaded, zt.ShuttingDown, zt.ConnectionLost, zt.DeadlineExceeded, None]
)
async def test_subscribing_is_retried_and_each_outage_is_logged_once(error, caplog, monkeypatch):
    async def refuse(stream):
        if not wire.is_partitions_query(stream.metadata):
            attempts.append(stream.payload)
        if min(attempts.count(b"a"), attempts.count(b"b")) > 1:
            await broker_parts.serve_subscriber(broker, stream)
        elif error is not None:
            raise error(refusals.BROKER_SILENT)

    async def enter(topic):
        async with subscribe(peer, topic):
            pass

    monkeypatch.setattr("ztransport.pubsub._client._PAUSE_SECONDS_MAX", 0.005)
    async with roles.served() as (broker, peer):
        broker.node.handle_stream("subscribe", refuse)
        for _ in range(2):
            attempts = []
            async with trio.open_nursery() as nursery:
                for topic in "ab":
                    nursery.start_soon(enter, topic)
    assert [line.split()[0] for line in caplog.messages] == ["cannot", "subscribed"] * 2


@pytest.mark.parametrize(
    ("value", "expected"),
    [(b"p 2 1 2", (b"p", 2, (1, 2))), (b"", None), (b"p", None), (b"p x", None), (b"p 1 x", None)],
)
def test_a_stream_with_an_invalid_identity_is_anonymous(value, expected):
    assert wire.reader_of({"subscriber_block": value}) == expected


async def test_messages_that_are_read_after_an_outage_are_acknowledged(monkeypatch):
    monkeypatch.setattr("ztransport.pubsub._client._PAUSE_SECONDS_MAX", 60)
    monkeypatch.setattr(_source.Source, "jittered_pause", lambda _: 0)
    async with roles.served(topics := Topics(None)) as (broker, peer):
        (queue := topics.partition(b"jobs", {})).append([b""] * 5)
        async with subscribe(peer, "jobs") as jobs:
            await anext(jobs)
            (stream,) = broker_parts.streams(broker)
            stream.reset(zt.Overloaded("cut off"))
            await peer.request("epoch", b"")
            assert [one.offset for one in await roles.take(jobs, 2)] == [1, 2]
            jobs.acknowledge()
        async with subscribe(peer, "jobs") as jobs:
            assert ((await anext(jobs)).offset, backlog(queue)) == (3, 2)


@both_kinds
async def test_a_closed_peer_is_not_logged_as_an_outage(partition, caplog):
    async with roles.served() as (_, peer):
        await peer.aclose()
        with pytest.raises(zt.Closed):
            async with subscribe(peer, "jobs", partition=partition):
                pass
    assert caplog.messages == []


async def test_a_server_need_not_send_its_number_of_partitions(monkeypatch):
    monkeypatch.setattr(wire, "PARTITIONS_KEY", "unknown to the broker")
    async with roles.served() as (_, peer), subscribe(peer, "jobs") as jobs:
        await publish(peer, "jobs", b"tea")
        assert (await anext(jobs)).payload == b"tea"


@both_kinds
async def test_closing_the_peer_ends_the_retries(partition, caplog, monkeypatch):
    async def close():
        await until(lambda: "cannot subscribe" in caplog.text)
        await peer.aclose()

    monkeypatch.setattr("ztransport.pubsub._client._PAUSE_SECONDS_MAX", 3_600)
    async with roles.served() as (broker, peer), trio.open_nursery() as nursery:
        await broker.drain(0)
        nursery.start_soon(close)
        with pytest.raises(zt.Closed):
            async with subscribe(peer, "jobs", partition=partition):
                pass


async def test_a_whole_topic_does_not_wait_for_an_unreachable_broker(monkeypatch):
    monkeypatch.setattr("ztransport.pubsub._merge._SILENCE_SECONDS", 3_600)
    async with (
        roles.broker(topics := Topics(None, partitions=2)) as broker,
        roles.gateway(broker.node.address, "unix:/nowhere", partitions=2) as gateway,
        roles.client(gateway.node.address) as peer,
        subscribe(peer, "jobs", partition="all"),
    ):
        assert sum(one.subscribers_count for one in topics) == 1


@both_kinds
async def test_a_subscriber_reads_on_after_a_cancelled_unsubscribe(partition, monkeypatch):
    monkeypatch.setattr("ztransport.pubsub._client._PAUSE_SECONDS_MAX", 0.02)
    async with roles.served() as (_, peer), subscribe(peer, "jobs", partition=partition) as jobs:
        with trio.CancelScope() as scope:
            scope.cancel()
            await jobs.unsubscribe()
        await publish(peer, "jobs", b"tea")
        assert (await anext(jobs)).payload == b"tea"


@pytest.mark.parametrize(
    ("partition", "position", "error", "text"),
    [
        (0, 7, zt.ConfigurationError, "16 bytes"),
        ("all", 7, zt.ConfigurationError, "Delivery.position"),
        ("all", b"*" * 33, zt.Rejected, "of 2 partitions"),
    ],
)
async def test_a_wrong_position_is_explained(partition, position, error, text):
    async with roles.served() as (_, peer):
        with pytest.raises(error, match=text):
            async with subscribe(peer, "jobs", partition=partition, position=position):
                pass
