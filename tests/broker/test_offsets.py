"""The broker keeps a disconnected subscriber's offset until that unsubscribes, or a timer ends."""

import itertools
from contextlib import suppress

import pytest
import trio

import ztransport as zt
from tests.support import roles
from tests.support.names import named_stream
from tests.support.servers import PLAINTEXT, running_server
from tests.support.waiting import until
from ztransport.broker import OFFSET
from ztransport.topics import Topics

FIVE = [b"%d" % number for number in range(5)]
ROUND_SECONDS = 60


async def subscribed(peer):
    stream = await peer.open_stream("subscribe", b"jobs").__aenter__()
    return stream, await roles.offset_of(stream)


async def consume_all(address, node_id):
    """Subscribe, acknowledge what is queued, and leave. Return the offset and the messages."""
    async with roles.client(address, node_id) as peer:
        stream, offset = await subscribed(peer)
        stream.finish()
        return offset, await roles.drained(stream)


async def lose_a_subscriber(broker, address, ending="lost"):
    """Subscribe a client "slow" and end its subscription; then let "fast" consume five messages.

    ``ending`` is "lost" for a disconnect, "finished", "closed" or "left" for a deliberate end, and
    "raised" or "cancelled" for an end of the block that the subscriber has not chosen.
    """
    partition = broker.topics.partition(b"jobs", {})
    async with roles.client(address, "slow") as peer:
        stream, _ = await subscribed(peer)
        if ending == "finished":
            stream.finish()
        elif ending == "closed":
            await stream.aclose()
        elif ending != "lost":
            with suppress(KeyError), trio.CancelScope() as scope:
                async with stream:
                    if ending == "raised":
                        raise KeyError
                    if ending == "cancelled":
                        scope.cancel()
                        await trio.sleep_forever()
        await until(lambda: ending == "lost" or not partition.subscribers_count)
    await until(lambda: not partition.subscribers_count)
    partition.append(FIVE)
    assert await consume_all(address, "fast") == (0, FIVE)
    await until(lambda: not partition.subscribers_count)
    return partition


@pytest.mark.parametrize("is_direct", [True, False])
@pytest.mark.parametrize("ending", ["lost", "raised", "cancelled", "closed", "finished", "left"])
async def test_a_subscriber_keeps_its_offset_unless_it_finishes(is_direct, ending):
    async with roles.broker() as broker, roles.gateway(broker.node.address) as gateway:
        addresses = [broker.node.address, gateway.node.address]
        partition = await lose_a_subscriber(broker, addresses[not is_direct], ending)
        assert await consume_all(addresses[0], "new") == (5, [])
        expected = (5, []) if ending == "finished" else (0, FIVE)
        assert await consume_all(addresses[is_direct], "slow") == expected
        await until(lambda: roles.committed(partition) == 5)


async def test_subscribers_keep_their_offsets_when_their_gateway_stops():
    opened = zt.open_node(None, cluster=roles.CLUSTER, node_id="slow", tls=None)
    async with roles.broker() as broker, opened as slow:
        partition = broker.topics.partition(b"jobs", {})
        async with roles.gateway(broker.node.address) as gateway:
            await subscribed(await slow.connect(gateway.node.address))
        await until(lambda: not partition.subscribers_count)
        partition.append(FIVE)
        for node_id in ("fast", "slow"):
            assert await consume_all(broker.node.address, node_id) == (0, FIVE)


async def test_a_lost_subscribers_offset_survives_a_broker_restart():
    topics = Topics(None)
    async with roles.broker(topics) as broker:
        await lose_a_subscriber(broker, broker.node.address)
    async with roles.broker(topics) as broker:
        assert await consume_all(broker.node.address, "slow") == (0, FIVE)


@pytest.mark.slow
@pytest.mark.parametrize("limit", [{"queue_messages_max": 5}, {"queue_bytes_max": 5}])
async def test_without_a_hold_an_absent_subscribers_backlog_gives_way_to_publishers(limit):
    async with roles.served(Topics(None, **limit), subscriber_hold=0) as (broker, peer):
        partition = await lose_a_subscriber(broker, broker.node.address)
        await roles.publish(peer, b"jobs", FIVE)
        await until(lambda: partition.begin == 5)
        with pytest.raises(zt.Rejected, match="were dropped"):
            await consume_all(broker.node.address, "slow")
        assert await consume_all(broker.node.address, "slow") == (5, FIVE)


@pytest.mark.parametrize("is_direct", [True, False])
async def test_a_second_stream_needs_a_name_and_then_has_its_own_offset(is_direct):
    async with roles.broker() as broker, roles.gateway(broker.node.address) as gateway:
        (partition := broker.topics.partition(b"jobs", {})).append(FIVE)
        async with roles.client((broker if is_direct else gateway).node.address) as peer:
            first, _ = await subscribed(peer)
            with pytest.raises(zt.Rejected, match=r"'client' already reads .* give each .* a name"):
                await subscribed(peer)
            mailer = await named_stream(peer, b"jobs", "mailer")
            await roles.take(mailer, 3)
            mailer.acknowledge(3)
            while (await roles.lags(broker))["client#mailer"] != 3:
                pass
            first.close()
        await until(lambda: not partition.subscribers_count)
        assert await roles.lags(broker) == {"client": 5, "client#mailer": 3}


async def test_a_stream_that_unsubscribes_frees_its_name_at_once():
    async with roles.served() as (broker, direct), roles.gateway(broker.node.address) as gateway:
        async with roles.client(gateway.node.address, "far") as far:
            for peer in [direct, far] * 10:
                stream, offset = await subscribed(peer)
                stream.finish()
                assert offset == 0
        await until(lambda: not any(queue.subscribers_count for queue in broker.topics))


async def test_a_brokers_epoch_id_changes_only_when_its_message_offsets_restart_from_zero():
    topics, epochs = Topics(None), []
    for queues in (topics, topics, Topics(None)):
        async with (
            roles.broker(queues) as broker,
            roles.gateway(broker.node.address) as gateway,
            roles.client(gateway.node.address) as peer,
            peer.open_stream("subscribe", b"jobs", metadata={"with_epoch": b""}) as stream,
        ):
            epochs.append(await peer.request("epoch", b""))
            assert await anext(stream) == OFFSET.pack(0) + epochs[-1]
    assert epochs[0] == epochs[1] != epochs[2]


@pytest.mark.slow
def test_two_subscribers_miss_nothing_through_twenty_gateway_kills():
    # Each round starts a process, so on a loaded machine each needs its own timeout.
    async def main():
        with trio.fail_after(ROUND_SECONDS) as timeout:
            await kill_twenty_gateways(timeout)

    trio.run(main)


async def kill_twenty_gateways(timeout):
    acknowledged, received = set(), {"billing": set(), "shipping": set()}
    numbers = itertools.count()

    async def publish(address):
        with suppress(zt.Error):
            async with roles.client(address, "shop", pooled=False) as peer:
                while True:
                    order = b"%d" % next(numbers)
                    await peer.request("publish", order, metadata={"topic": b"jobs"})
                    acknowledged.add(order)

    async def consume(address, name, task_status):
        with suppress(zt.Error):
            async with roles.client(address, name) as peer:
                stream, _ = await subscribed(peer)
                task_status.started()
                async for order in stream:
                    received[name].add(order)

    async with roles.broker() as broker:
        options = *PLAINTEXT, "--broker", broker.node.address
        for kill in range(21):
            timeout.deadline = trio.current_time() + ROUND_SECONDS
            async with (
                trio.open_nursery() as tasks,
                running_server("gateway", *options) as (_, ready),
            ):
                # The first subscriber to reconnect reads the whole queue before the second
                # reconnects, so the broker must keep those messages for the second.
                for name in sorted(received, reverse=bool(kill % 2)):
                    await tasks.start(consume, ready["address"], name)
                    await until(lambda name=name: acknowledged <= received[name])
                goal = len(acknowledged) + 200
                for _ in range(8):
                    tasks.start_soon(publish, ready["address"])
                await until(lambda goal=goal: len(acknowledged) >= goal)
                # Append directly to the broker's queue, so that some messages are undelivered when
                # the gateway is killed, however fast the subscribers are.
                last = [b"%d" % next(numbers) for _ in range(50)]
                assert broker.topics.partition(b"jobs", {}).append(last) == 50
                acknowledged.update(last)


@pytest.mark.parametrize("is_direct", [True, False])
@pytest.mark.parametrize("ending", ["finish", "drain"])
async def test_what_a_subscriber_reads_after_its_subscription_has_ended_is_not_delivered_again(
    is_direct, ending
):
    async with roles.broker() as broker, roles.gateway(broker.node.address) as gateway:
        partition = broker.topics.partition(b"jobs", {})
        partition.append(FIVE)
        async with roles.client((broker if is_direct else gateway).node.address) as peer:
            stream, _ = await subscribed(peer)
            if ending == "finish":
                stream.finish()
            else:
                await broker.drain(0)
            await until(lambda: stream.is_peer_finished)
            assert roles.committed(partition) == 0
            assert await roles.drained(stream) == FIVE
            await until(lambda: roles.committed(partition) == 5)


@pytest.mark.parametrize("is_direct", [True, False])
@pytest.mark.parametrize("has_failed", [True, False])
async def test_a_subscriber_that_returns_at_once_gets_no_acknowledged_message_again(
    is_direct, has_failed
):
    async with roles.broker() as broker, roles.gateway(broker.node.address) as gateway:
        broker.topics.partition(b"jobs", {}).append([b"job"] * 100)
        async with roles.client((broker if is_direct else gateway).node.address) as peer:
            for acknowledged in range(30):
                with suppress(KeyError):
                    async with peer.open_stream("subscribe", b"jobs") as stream:
                        assert await roles.offset_of(stream) == acknowledged
                        await roles.take(stream, 2)
                        if has_failed:
                            raise KeyError


@pytest.mark.parametrize("is_direct", [True, False])
async def test_a_finished_subscription_that_is_unread_delays_no_new_one(is_direct):
    async with roles.broker() as broker, roles.gateway(broker.node.address) as gateway:
        broker.topics.partition(b"jobs", {}).append(FIVE)
        async with roles.client((broker if is_direct else gateway).node.address) as peer:
            unread, _ = await subscribed(peer)
            unread.finish()
            await until(lambda: unread.is_peer_finished)
            _, offset = await subscribed(peer)
            assert offset == 0


@pytest.mark.parametrize("is_direct", [True, False])
async def test_a_stream_resumes_at_its_position(is_direct):
    async def start_at(offset):
        metadata = {"with_epoch": OFFSET.pack(offset) + broker.topics.epoch}
        async with peer.open_stream("subscribe", b"jobs", metadata=metadata) as stream:
            assert await anext(stream) == metadata["with_epoch"]
            stream.finish()
            return await roles.drained(stream)

    async with (
        roles.broker() as broker,
        roles.gateway(broker.node.address) as gateway,
        roles.client((broker if is_direct else gateway).node.address) as peer,
    ):
        await roles.publish(peer, b"jobs", FIVE)
        with pytest.raises(zt.Rejected, match="offset 5"):
            await start_at(6)
        assert await start_at(3) == FIVE[3:]
        assert await start_at(5) == []
