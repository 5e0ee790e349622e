"""The gateway: routing, load shedding, and the loss of clients and brokers."""

from __future__ import annotations

import zlib
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any

import pytest
import trio
import trio.testing
from prometheus_client import CollectorRegistry

import ztransport as zt
from tests.support import roles
from tests.support.addresses import free_port
from tests.support.broker_parts import backlog
from tests.support.names import named_stream
from tests.support.waiting import until
from ztransport import serving
from ztransport._broker import refusals
from ztransport.certs import create_authority
from ztransport.gateway import open_gateway
from ztransport.metrics import Collector
from ztransport.testing import crash
from ztransport.topics import Topics

FIVE = [b"%d" % number for number in range(5)]


@asynccontextmanager
async def behind_a_gateway(
    topics: Topics | None = None, **settings: int
) -> AsyncIterator[tuple[zt.Node, zt.Peer]]:
    """Yield a broker's node, and a client's peer handle for a gateway in front of it."""
    async with (
        roles.broker(topics) as broker,
        roles.gateway(broker.node.address, **settings) as gateway,
        roles.client(gateway.node.address) as peer,
    ):
        yield broker.node, peer


async def test_the_gateway_forwards_payloads_metadata_and_errors() -> None:
    async with behind_a_gateway() as (broker, peer):

        def handler(message: zt.Message) -> bytes:
            if message.payload == b"refuse":
                raise zt.Rejected(7, "no such order")
            return message.subject.encode() + message.payload + message.metadata["key"]

        broker.handle_prefix("orders.", handler)
        reply = await peer.request("orders.create", b" x ", metadata={"key": b"k"})
        assert reply == b"orders.create x k"
        with pytest.raises(zt.Rejected) as caught:
            await peer.request("orders.create", b"refuse")
        assert (caught.value.code, caught.value.text) == (7, "no such order")
        with pytest.raises(zt.NoHandler):
            await peer.request("nobody", b"")


async def test_cancellation_propagates_through_the_gateway_to_the_broker() -> None:
    async with behind_a_gateway() as (broker, peer):
        started, cancelled = trio.Event(), trio.Event()

        async def handler(message: zt.Message) -> None:
            started.set()
            try:
                await trio.sleep_forever()
            finally:
                cancelled.set()

        broker.handle("slow", handler)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(peer.request, "slow", b"")
            await started.wait()
            nursery.cancel_scope.cancel()
        await cancelled.wait()


def replying(name: bytes) -> Callable[[zt.Message], bytes]:
    return lambda _: name


async def test_every_gateway_routes_a_key_to_the_same_broker() -> None:
    async with AsyncExitStack() as stack:
        addresses = []
        for name in (b"0", b"1", b"2"):
            broker = await stack.enter_async_context(roles.broker())
            broker.node.handle("who", replying(name))
            addresses.append(broker.node.address)
        settings = {"partitions": 7}
        first, second = [
            await stack.enter_async_context(roles.gateway(*addresses, **settings)) for _ in "ab"
        ]
        peers = [
            await stack.enter_async_context(roles.client(gateway.node.address))
            for gateway in (first, second)
        ]
        for number in range(50):
            key = b"order-%d" % number
            expected = b"%d" % (zlib.crc32(key) % 7 % 3)
            for peer in peers:
                assert await peer.request("who", b"", metadata={"key": key}) == expected
        for number in range(7):
            metadata = {"partition": b"%d" % number}
            assert await peers[0].request("who", b"", metadata=metadata) == b"%d" % (number % 3)
        assert await peers[0].request("who", b"") == b"0"
        with pytest.raises(zt.Rejected, match="below 7"):
            await peers[0].request("who", b"", metadata={"partition": b"7"})


async def test_publish_and_subscribe_streams_work_through_a_gateway() -> None:
    async with (
        behind_a_gateway() as (_, peer),
        peer.open_stream("subscribe", b"jobs") as stream,
    ):
        assert await roles.offset_of(stream) == 0
        await roles.publish(peer, b"jobs", FIVE)
        assert await roles.take(stream, 5) == FIVE
        stream.finish()
        assert await roles.drained(stream) == []


async def test_streams_go_to_the_partition_of_their_key() -> None:
    topics = Topics(None, partitions=2)
    async with behind_a_gateway(topics, partitions=2) as (_, peer):
        for number in (b"0", b"1"):
            await roles.publish(peer, b"jobs", [b"m", number], partition=number)
        kept = [topics.partition(b"jobs", {"partition": number}) for number in (b"0", b"1")]
        assert [partition.read(0, 9) for partition in kept] == [[b"m", b"0"], [b"m", b"1"]]


async def test_the_broker_keeps_a_message_until_the_client_behind_the_gateway_acknowledges() -> (
    None
):
    topics = Topics(None)
    partition = topics.partition(b"jobs", {})
    async with behind_a_gateway(topics) as (_, peer):
        await roles.publish(peer, b"jobs", FIVE)
        async with peer.open_stream("subscribe", b"jobs") as stream:
            received: list[bytes] = []
            async for batch in stream.batches(hold=True):
                received += batch
                if received[1:] == FIVE:
                    break
            assert backlog(partition) == 5
            stream.acknowledge(1 + 3)
            await until(lambda: backlog(partition) == 2)
            stream.acknowledge(1 + 5)
            await until(lambda: backlog(partition) == 0)


async def test_a_full_queue_error_passes_the_gateway_with_the_exact_acknowledged_count() -> None:
    async with behind_a_gateway(Topics(None, queue_messages_max=3)) as (_, peer):
        async with peer.open_stream("publish", b"jobs") as stream:
            await stream.send_many(FIVE)
            with pytest.raises(zt.Overloaded, match="full"):
                await stream.acknowledged(5)
            assert stream.acknowledged_count == 3
        with pytest.raises(zt.Overloaded, match="full"):
            await peer.request("publish", b"x", metadata={"topic": b"jobs"})


async def test_the_end_of_a_stream_does_not_overtake_its_acknowledgements(monkeypatch) -> None:
    async def wait_for_its_turn(*_: zt.Stream) -> None:
        await trio.sleep_forever()

    monkeypatch.setattr("ztransport.gateway._server._acknowledge", wait_for_its_turn)
    async with behind_a_gateway() as (broker, peer):

        async def take_one(stream: zt.Stream) -> None:
            await anext(stream)
            stream.acknowledge(1)
            stream.finish()
            await roles.drained(stream)

        broker.remove_stream_handler("publish")
        broker.handle_stream("publish", take_one)
        async with peer.open_stream("publish", b"jobs") as stream:
            await stream.send(b"job")
            assert await roles.drained(stream) == []
            assert stream.acknowledged_count == 1


async def test_an_unreachable_broker_fails_only_its_own_partitions() -> None:
    async with (
        roles.broker() as broker,
        roles.gateway(broker.node.address, "127.0.0.1:1", partitions=2) as gateway,
        roles.client(gateway.node.address) as peer,
    ):
        broker.node.handle("echo", lambda message: message.payload)
        away = {"partition": b"1"}
        with pytest.raises(zt.ConnectionLost, match="127.0.0.1:1 is unreachable") as caught:
            await peer.request("echo", b"", metadata=away)
        assert caught.value.retry_safe
        for subject in ("publish", "subscribe"):
            async with peer.open_stream(subject, b"jobs", metadata=away) as stream:
                with pytest.raises(zt.ConnectionLost, match="is unreachable"):
                    await stream.__anext__()
        assert await peer.request("echo", b"x", metadata={"partition": b"0"}) == b"x"


async def test_a_silent_broker_does_not_delay_the_gateways_connections_to_other_brokers() -> None:
    patient = zt.Limits(handshake_timeout_ms=600_000)
    opened = trio.Event()
    async with roles.broker() as broker, trio.open_nursery() as nursery:
        silent = (await trio.open_tcp_listeners(0, host="127.0.0.1"))[0]
        address = "{}:{}".format(*silent.socket.getsockname())

        async def serve() -> None:
            async with roles.gateway(address, broker.node.address, limits=patient) as gateway:
                assert list(gateway.brokers.away) == [0]
                assert list(gateway.brokers.peers) == [1]
                opened.set()

        nursery.start_soon(serve)
        dialled = await silent.accept()
        await until(lambda: broker.node.statistics().connections > 0)
        assert not opened.is_set()
        await silent.aclose()
        await dialled.aclose()
        await opened.wait()


async def test_a_gateway_connects_to_a_broker_that_starts_late_and_uses_the_rest_meanwhile(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("ztransport.gateway._server.REDIAL_SECONDS", 0)
    async with AsyncExitStack() as stack:
        broker = await stack.enter_async_context(roles.broker())
        absent = f"127.0.0.1:{free_port()}"
        addresses = (broker.node.address, absent)
        gateway = await stack.enter_async_context(roles.gateway(*addresses, partitions=2))
        peer = await stack.enter_async_context(roles.client(gateway.node.address))
        broker.node.handle("who", replying(b"0"))
        async with roles.broker(address=absent, cluster="another", node_id="late"):
            await until(lambda: isinstance(gateway.brokers.away[1], zt.WrongCluster))
        assert await peer.request("who", b"") == b"0"
        async with roles.broker(address=absent, node_id="late") as late:
            late.node.handle("who", replying(b"1"))
            await until(lambda: not gateway.brokers.away)
            assert await peer.request("who", b"", metadata={"partition": b"1"}) == b"1"
    lines = [
        record.getMessage() for record in caplog.records if record.name == "ztransport.gateway"
    ]
    assert lines[-1] == f"connected to broker {absent}"
    assert all(line.startswith(f"cannot reach broker {absent}: ") for line in lines[:-1])


async def test_requests_beyond_the_gateways_queue_limit_fail_as_overloaded_and_retry_safe() -> None:
    window, waiting = 64, 3  # One client may have half of waiting_max requests waiting.
    resume = trio.Event()

    async def handler(message: zt.Message) -> bytes:
        await resume.wait()
        return message.payload

    limits = zt.Limits(request_window_count=window)
    async with (
        roles.broker(limits=limits) as broker,
        roles.gateway(broker.node.address, waiting_max=2 * waiting) as gateway,
        roles.client(gateway.node.address) as peer,
    ):
        broker.node.handle("slow", handler)
        replies: list[bytes] = []

        async def send_request(payload: bytes) -> None:
            replies.append(await peer.request("slow", payload))

        async with trio.open_nursery() as nursery:
            for _ in range(window + waiting):
                nursery.start_soon(send_request, b"kept")
            received = gateway.node.statistics
            await until(lambda: received().received.requests.messages == window + waiting)
            for _ in range(2):
                with pytest.raises(zt.Overloaded, match="pending_calls_max") as caught:
                    await peer.request("slow", b"shed")
                assert caught.value.retry_safe
                assert refusals.kind(caught.value) is refusals.Kind.ENGINE_QUEUE_FULL
            resume.set()
        assert replies == [b"kept"] * (window + waiting)
        assert await peer.request("slow", b"again") == b"again"


async def test_streams_beyond_the_gateways_stream_limit_are_refused_as_overloaded() -> None:
    async with (
        roles.broker() as broker,
        roles.gateway(broker.node.address, relays_max=2) as gateway,
        roles.client(gateway.node.address) as peer,
        peer.open_stream("subscribe", b"jobs") as first,
    ):
        await roles.offset_of(first)
        async with named_stream(peer, b"jobs", "second") as second:
            await roles.offset_of(second)
            async with named_stream(peer, b"jobs", "third") as third:
                with pytest.raises(zt.Overloaded, match="relays_max"):
                    await roles.offset_of(third)
        await until(lambda: gateway.relays_count == 1)
        await roles.publish(peer, b"jobs", FIVE)
        assert await roles.take(first, 5) == FIVE


async def test_streams_through_a_gateway_survive_broker_connection_replacement() -> None:
    async with (
        roles.broker(limits=zt.Limits(connection_age_max_ms=100), drain_timeout=0) as broker,
        roles.gateway(broker.node.address) as gateway,
        roles.client(gateway.node.address) as peer,
        peer.open_stream("subscribe", b"jobs") as subscription,
    ):
        await roles.offset_of(subscription)
        seen = set(broker.node.peers)
        while len(seen) < 20:
            await roles.publish(peer, b"jobs", FIVE)
            assert await roles.take(subscription, 5) == FIVE
            seen.update(broker.node.peers)


async def test_the_broker_connection_opened_for_a_clients_streams_closes_when_idle(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("ztransport.gateway._server.IDLE_SECONDS", 0)
    async with (
        roles.broker() as broker,
        roles.gateway(broker.node.address) as gateway,
        roles.client(gateway.node.address) as peer,
    ):
        for _ in range(2):
            async with peer.open_stream("subscribe", b"jobs") as subscription:
                await roles.offset_of(subscription)
                assert len(broker.node.peers) == 2
            await until(lambda: len(broker.node.peers) == 1)


async def test_the_broker_connection_opened_for_a_clients_streams_closes_with_the_client(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("ztransport.gateway._server.IDLE_SECONDS", 3_600)
    async with roles.broker() as broker, roles.gateway(broker.node.address) as gateway:
        async with roles.client(gateway.node.address) as peer:
            await roles.publish(peer, b"jobs", FIVE)
            assert len(broker.node.peers) == 2
        await until(lambda: len(broker.node.peers) == 1)


async def test_a_lost_client_of_a_gateway_is_unsubscribed_at_the_broker() -> None:
    topics = Topics(None)
    partition = topics.partition(b"jobs", {})
    async with roles.broker(topics) as broker, roles.gateway(broker.node.address) as gateway:
        async with roles.client(gateway.node.address) as lost:
            stream = lost.open_stream("subscribe", b"jobs")
            await stream.__aenter__()
            await roles.offset_of(stream)
            assert partition.subscribers_count == 1
        await until(lambda: partition.subscribers_count == 0)


async def test_a_stopping_gateway_finishes_requests_and_ends_streams() -> None:
    started, resume, stop = trio.Event(), trio.Event(), trio.Event()

    async def handler(message: zt.Message) -> bytes:
        started.set()
        await resume.wait()
        return message.payload

    async with roles.broker() as broker, trio.open_nursery() as nursery:
        broker.node.handle("slow", handler)

        async def serve(task_status: trio.TaskStatus[str | None]) -> None:
            async with roles.gateway(broker.node.address) as gateway:
                task_status.started(gateway.node.address)
                await stop.wait()

        address = await nursery.start(serve)
        async with roles.client(address) as peer, trio.open_nursery() as callers:

            async def send_request() -> None:
                assert await peer.request("slow", b"finished") == b"finished"

            callers.start_soon(send_request)
            await started.wait()
            async with peer.open_stream("subscribe", b"jobs") as stream:
                await roles.offset_of(stream)
                stop.set()
                with pytest.raises(zt.ShuttingDown):
                    await stream.__anext__()
            resume.set()


async def test_a_gateways_metrics_count_its_connections_to_brokers_and_what_it_cannot_forward(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async with (
        roles.broker() as broker,
        roles.gateway(broker.node.address, "unix:/nowhere", partitions=2) as gateway,
        roles.client(gateway.node.address) as peer,
    ):
        (registry := CollectorRegistry()).register(Collector(gateway.node))
        await peer.send_many("note", FIVE, metadata={"partition": b"1"})
        await until(lambda: gateway.node.statistics().undelivered == 5)
        value = registry.get_sample_value
        assert value("ztransport_plaintext_connections", {"node": "gateway-brokers"}) == 1
        lost = {"node": "gateway", "reason": "undelivered"}
        assert value("ztransport_messages_lost_total", lost) == 5
    assert "'note'" in caplog.text


async def test_a_gateway_redials_a_broker_no_sooner_than_its_limits_allow(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("ztransport.gateway._server.REDIAL_SECONDS", 0)
    limits = zt.Limits(redial_base_ms=3_600_000, redial_cap_ms=3_600_000)
    async with roles.gateway("unix:/nowhere", limits=limits) as gateway:
        first = gateway.brokers.away[0]
        await trio.sleep(0.1)
        assert gateway.brokers.away[0] is first


async def test_a_stream_that_arrives_as_the_gateway_stops_is_refused() -> None:
    async with (
        roles.broker() as broker,
        roles.gateway(broker.node.address) as gateway,
        roles.client(gateway.node.address) as peer,
    ):
        gateway.stop_relays()
        async with peer.open_stream("subscribe", b"jobs") as stream:
            with pytest.raises(zt.ShuttingDown, match="the gateway is stopping"):
                await anext(stream)


async def test_a_gateway_without_brokers_or_in_the_wrong_cluster_fails_to_open() -> None:
    with pytest.raises(zt.ConfigurationError, match="address of at least one broker"):
        async with roles.gateway():
            pass
    async with roles.broker() as broker:
        with pytest.raises(zt.WrongCluster):
            async with roles.gateway(broker.node.address, cluster="another"):
                pass


async def test_an_exception_in_the_with_block_of_open_gateway_propagates_unchanged() -> None:
    async with roles.broker() as broker:
        with pytest.raises(KeyError, match="own"):
            async with roles.gateway(broker.node.address):
                raise KeyError("own")


def fail() -> None:
    try:
        raise KeyError("order 17")  # noqa: TRY301
    except KeyError as error:
        raise RuntimeError("no such order") from error


def test_an_exception_in_the_with_block_of_open_gateway_keeps_its_cause() -> None:
    async def main() -> None:
        async with (
            zt.open_node("127.0.0.1:0", cluster="c", node_id="a", tls=None) as broker,
            open_gateway(
                "127.0.0.1:0", brokers=[str(broker.address)], cluster="c", node_id="b", tls=None
            ),
        ):
            fail()

    with pytest.raises(RuntimeError, match="no such order") as caught:
        trio.run(main)
    assert isinstance(caught.value.__cause__, KeyError)


def test_a_background_tasks_error_is_raised_unwrapped_with_the_exception_group_as_cause() -> None:
    async def main() -> None:
        async with serving.tasks() as tasks:
            tasks.start_soon(trio.to_thread.run_sync, fail)

    with pytest.raises(RuntimeError, match="no such order") as caught:
        trio.run(main)
    assert isinstance(caught.value.__cause__, ExceptionGroup)


async def test_a_background_tasks_error_is_raised_unwrapped_beside_a_cancellation() -> None:
    async def fail_when_cancelled() -> None:
        try:
            await trio.sleep_forever()
        finally:
            with trio.CancelScope(shield=True):
                await trio.testing.wait_all_tasks_blocked()
            raise zt.ConnectionLost

    with trio.CancelScope() as scope, pytest.raises(zt.ConnectionLost):  # noqa: PT012
        async with serving.tasks() as tasks:
            tasks.start_soon(fail_when_cancelled)
            scope.cancel()
            await trio.sleep_forever()


def test_an_exception_group_raised_in_a_servers_with_block_propagates_unchanged() -> None:
    own = ExceptionGroup("two", [ValueError("a"), ValueError("b")])

    async def main() -> None:
        async with serving.tasks():
            raise own

    with pytest.raises(ExceptionGroup) as caught:
        trio.run(main)
    assert caught.value is own


async def test_a_broker_that_was_reached_and_then_lost_is_listed_as_away() -> None:
    async with roles.broker() as broker, roles.gateway(broker.node.address) as gateway:
        assert gateway.brokers.away == {}
        await broker.node.drain(0)
        await until(lambda: gateway.brokers.peers[0].is_away)
        assert isinstance(gateway.brokers.away[0], zt.ConnectFailed)
        assert "is unreachable" in str(gateway.brokers.described()[0]["away"])


async def test_reloading_a_gateways_tls_also_renews_the_certificate_that_brokers_see() -> None:
    authority = create_authority("tests")
    leaves = [authority.issue(["127.0.0.1", "old.example"])]
    tls = zt.TLSConfig(
        certificate_chain=lambda: leaves[-1].chain_pem,
        private_key=lambda: leaves[-1].key_pem,
        trust=(authority.certificate_pem,),
        client_auth="required",
    )

    async def who(stream: zt.Stream) -> None:
        assert stream.peer.identity is not None
        await stream.send(stream.peer.identity.dns[0].encode())

    settings: dict[str, Any] = {"cluster": roles.CLUSTER, "tls": tls}
    async with (
        zt.open_node(roles.LOOPBACK, node_id="broker", **settings) as broker,
        roles.gateway(broker.address, tls=tls) as gateway,
        zt.open_node(None, node_id="client", **settings) as client,
    ):
        broker.handle_stream("subscribe", who)
        leaves.append(authority.issue(["127.0.0.1", "new.example"]))
        await gateway.node.reload_tls()
        peer = await client.connect(gateway.node.address)
        async with peer.open_stream("subscribe", b"jobs") as stream:
            assert await roles.drained(stream) == [b"new.example"]


@pytest.mark.parametrize("has_lost_a_broker", [False, True])
async def test_a_crash_of_the_gateways_node_ends_its_connections_to_the_brokers(has_lost_a_broker):
    async with (
        roles.broker() as broker,
        roles.broker(node_id="other") as other,
        roles.gateway(broker.node.address, other.node.address) as gateway,
        roles.client(gateway.node.address) as peer,
    ):
        await roles.offset_of(stream := await peer.open_stream("subscribe", b"orders"))
        if has_lost_a_broker:
            crash(other.node)
            await until(lambda: gateway.brokers.away)
        crash(gateway.node)
        with pytest.raises(zt.ConnectionLost):
            await anext(stream)
        await until(lambda: not broker.node.peer_count)


@pytest.mark.stall_warnings
async def test_only_a_programs_own_handlers_are_logged_as_slow(caplog):
    async with (
        roles.broker(handler_budget_ms=0) as broker,
        roles.gateway(broker.node.address, handler_budget_ms=0) as gateway,
        roles.client(gateway.node.address) as peer,
    ):
        broker.node.handle("own", lambda _: b"")
        for subject in ("publish", "own"):
            nodes = broker.node, gateway.node
            while not all(subject in node.statistics().slow_handlers for node in nodes):
                await peer.request_many(subject, [b""] * 200, metadata={"topic": b"t"})
    assert {one.args[0] for one in caplog.records if "make it async" in one.msg} == {"own"}
