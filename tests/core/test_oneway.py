"""One-way messages: subscriptions, handlers and flow control."""

from __future__ import annotations

from typing import Any

import pytest
import trio

import ztransport as zt
from tests.abuse import wire
from tests.abuse.raw import Raw, Target, dial
from tests.support.backends import CLUSTER, Backend, every_backend, open_node, pair
from ztransport import TLSConfig, certs

WINDOW = {"subject_window_count": 256}


async def collect(batches: Any, count: int) -> list[Any]:
    """The first ``count`` items of an iterator over lists."""
    items: list[Any] = []
    async for batch in batches:
        assert batch, "a batch is never empty"
        items.extend(batch)
        if len(items) >= count:
            break
    return items


@every_backend
async def test_one_way_payloads_arrive_in_order(backend: Backend) -> None:
    async with pair(backend) as (server, peer):
        subscription = server.subscribe("log")
        sent = [b"%d" % number for number in range(1_000)]
        for payload in sent[:500]:
            peer.send_nowait("log", payload)
        await peer.send_many("log", sent[500:])
        assert await collect(subscription.payloads(), 1_000) == sent


@every_backend
async def test_a_one_way_message_carries_its_subject_metadata_and_peer(backend: Backend) -> None:
    async with pair(backend) as (server, peer):
        subscription = server.subscribe("log")
        await peer.send("log", b"a", metadata={"k": b"v"})
        peer.send_nowait("log", b"b", {"k": b"w"})
        messages = await collect(subscription.batches(), 2)
        assert [message.payload for message in messages] == [b"a", b"b"]
        assert [message.metadata for message in messages] == [{"k": b"v"}, {"k": b"w"}]
        assert {message.subject for message in messages} == {"log"}
        assert {message.peer.node_id for message in messages} == {"client"}
        assert messages[0].deadline is None
        with pytest.raises(backend.zt.NotSupported):
            messages[0].defer()


@every_backend
async def test_iterating_a_subscription_yields_single_messages_in_order(backend: Backend) -> None:
    async with pair(backend) as (server, peer):
        subscription = server.subscribe("log")
        await peer.send_many("log", [b"%d" % number for number in range(100)])
        seen = []
        async for message in subscription:
            seen.append(message.payload)
            if len(seen) == 100:
                break
        assert seen == [b"%d" % number for number in range(100)]


@every_backend
async def test_a_subscription_refuses_to_yield_message_objects_after_payloads_was_called(
    backend: Backend,
) -> None:
    async with pair(backend) as (server, peer):
        subscription = server.subscribe("log")
        await peer.send("log", b"a")
        assert await collect(subscription.payloads(), 1) == [b"a"]
        with pytest.raises(backend.zt.ConfigurationError):
            await subscription.__anext__()


@every_backend
async def test_large_one_way_messages_arrive_intact(backend: Backend) -> None:
    async with pair(backend) as (server, peer):
        subscription = server.subscribe("log")
        sent = [bytes([number]) * (1 << 20) for number in range(20)]

        async def send() -> None:
            await peer.send_many("log", sent)

        async with backend.tasks() as tasks:
            tasks.start(send)
            assert await collect(subscription.payloads(), 20) == sent


@every_backend
async def test_a_subject_has_one_subscriber_at_a_time(backend: Backend) -> None:
    async with pair(backend) as (server, peer):
        first = server.subscribe("log")
        with pytest.raises(backend.zt.ConfigurationError, match="subscriber"):
            server.subscribe("log")
        await first.aclose()
        assert [batch async for batch in first] == []
        second = server.subscribe("log")
        await peer.send("log", b"for the second")
        assert await collect(second.payloads(), 1) == [b"for the second"]


@every_backend
async def test_closing_a_subscription_ends_the_iteration_of_a_waiting_reader(
    backend: Backend,
) -> None:
    async with pair(backend) as (server, _):
        subscription = server.subscribe("log")
        taken: list[Any] = []

        async def read() -> None:
            taken.extend([batch async for batch in subscription.batches()])

        async with backend.tasks() as tasks:
            tasks.start(read)
            await backend.checkpoint()
            await subscription.aclose()
        assert taken == []


@every_backend
async def test_iterating_a_subscription_ends_when_its_node_closes(backend: Backend) -> None:
    async with open_node(backend) as node:
        subscription = node.subscribe("log")
    assert [batch async for batch in subscription] == []


@every_backend
@pytest.mark.parametrize("is_async", [False, True])
async def test_one_way_messages_go_to_the_handler_if_there_is_no_subscription(
    backend: Backend, is_async: bool
) -> None:
    seen: list[bytes] = []
    done = backend.Event()

    def handler(message: Any) -> bytes:
        seen.append(message.payload)
        if len(seen) == 1_000:
            done.set()
        return b"discarded"

    async def async_handler(message: Any) -> bytes:
        return handler(message)

    async with pair(backend, limits=backend.zt.Limits(**WINDOW)) as (server, peer):
        server.handle("log", async_handler if is_async else handler)
        await peer.send_many("log", [b"%d" % number for number in range(1_000)])
        await done.wait()
        assert sorted(seen) == sorted(b"%d" % number for number in range(1_000))


@every_backend
async def test_a_handler_failure_on_a_one_way_message_is_counted_in_statistics(
    backend: Backend,
) -> None:
    def handler(message: Any) -> bytes:
        raise ValueError("nobody hears this")

    async with pair(backend) as (server, peer):
        server.handle("log", handler)
        server.handle("echo", lambda message: message.payload)
        await peer.send("log", b"")
        await peer.request("echo", b"")
        assert server.statistics().handler_failures == 1


@every_backend
async def test_unroutable_messages_are_counted_and_return_their_credit(backend: Backend) -> None:
    async with pair(backend, limits=backend.zt.Limits(**WINDOW)) as (server, peer):
        server.handle("echo", lambda message: message.payload)
        await peer.send_many("nobody", [b"x"] * 1_000)
        await peer.request("echo", b"")
        assert server.statistics().unroutable == 1_000


@every_backend
async def test_a_slow_subscriber_blocks_only_sends_on_its_own_subject(backend: Backend) -> None:
    async with pair(backend, limits=backend.zt.Limits(**WINDOW)) as (server, peer):
        subscription = server.subscribe("slow")
        other = server.subscribe("other")
        server.handle("echo", lambda message: message.payload)
        sent = WINDOW["subject_window_count"]
        for number in range(sent):
            peer.send_nowait("slow", b"%d" % number)
        with pytest.raises(backend.zt.WouldBlock):
            peer.send_nowait("slow", b"one too many")
        await peer.wait_room("never refused")
        await peer.send("other", b"passes")
        assert await collect(other.payloads(), 1) == [b"passes"]
        assert await peer.request("echo", b"passes too") == b"passes too"

        async def send_more() -> None:
            await peer.wait_room("slow")
            await peer.send_many("slow", [b"%d" % n for n in range(sent, 2_000)])

        async with backend.tasks() as tasks:
            tasks.start(send_more)
            taken = await collect(subscription.payloads(), 2_000)
        assert taken == [b"%d" % number for number in range(2_000)]


@every_backend
async def test_a_full_subscription_buffer_drops_nothing_and_blocks_its_senders(
    backend: Backend,
) -> None:
    limits = backend.zt.Limits(message_bytes_max=65_536, connection_bytes_max=4 << 20)
    async with open_node(backend, limits=limits) as server:
        subscription = server.subscribe("log", buffer_bytes_max=1)
        server.handle("echo", lambda message: message.payload)
        async with open_node(backend, None) as client:
            peers = [await client.connect(server.address, pooled=False) for _ in range(6)]
            for peer in peers:
                await peer.send_many("log", [bytes(65_536)] * 4)
                await peer.request("echo", b"")
            for _ in range(4):
                await anext(subscription)
            await peers[0].request("echo", b"")
            with pytest.raises(backend.zt.WouldBlock):
                peers[0].send_nowait("log", b"x")
            assert len(await collect(subscription.payloads(), 20)) == 20
            await peers[0].send("log", b"x")


@every_backend
async def test_a_second_concurrent_reader_of_a_subscription_is_rejected(backend: Backend) -> None:
    async with pair(backend) as (server, _):
        subscription = server.subscribe("log")

        async def read() -> None:
            await subscription.__anext__()

        async with backend.tasks() as tasks:
            cancel = tasks.start(read)
            await backend.checkpoint()
            await backend.checkpoint()
            with pytest.raises(backend.zt.ConfigurationError, match="one reader"):
                await subscription.__anext__()
            cancel()


@every_backend
async def test_a_cancelled_subscription_read_loses_no_message(backend: Backend) -> None:
    async with pair(backend) as (server, peer):
        subscription = server.subscribe("log")

        async def read() -> None:
            await subscription.__anext__()

        async with backend.tasks() as tasks:
            cancel = tasks.start(read)
            await backend.checkpoint()
            cancel()
        await peer.send("log", b"kept")
        assert await collect(subscription.payloads(), 1) == [b"kept"]


@every_backend
async def test_a_message_larger_than_the_limit_is_refused(backend: Backend) -> None:
    async with pair(backend) as (_, peer):
        with pytest.raises(backend.zt.LimitExceeded):
            peer.send_nowait("log", bytes(5 << 20))


COUNT = 3_000


def _security(authority: certs.Authority) -> TLSConfig:
    leaf = authority.issue(["127.0.0.1"])
    return TLSConfig(certificate_chain=leaf.chain_pem, private_key=leaf.key_pem)


@every_backend
@pytest.mark.parametrize("way", ["leave", "drain", "close the peer"])
@pytest.mark.parametrize("is_encrypted", [False, True])
async def test_a_graceful_shutdown_delivers_every_sent_message(
    backend: Backend, way: str, is_encrypted: bool, authority: certs.Authority
) -> None:
    tls = _security(authority) if is_encrypted else None
    for count in (1, COUNT):
        got: list[bytes] = []
        async with open_node(backend, node_id="broker", tls=tls) as broker:
            broker.handle("event", lambda message, got=got: got.append(message.payload))
            async with open_node(backend, node_id="client", tls=tls) as client:
                peer = await client.connect(broker.address)
                for number in range(count):
                    await peer.send("event", b"%d" % number)
                if way == "drain":
                    assert await client.drain(10)
                    assert client.statistics().unconfirmed == 0
                elif way == "close the peer":
                    await peer.aclose()
            assert got == [b"%d" % number for number in range(count)]


@every_backend
async def test_a_senders_drain_completes_while_the_subscription_is_still_unread(
    backend: Backend,
) -> None:
    async with open_node(backend, node_id="broker") as broker:
        inbox = broker.subscribe("event")
        async with open_node(backend, node_id="client") as client:
            peer = await client.connect(broker.address)
            await peer.send_many("event", [b"x"] * 100)
            assert await client.drain(10)
        assert len(await anext(inbox.batches())) == 100


async def test_a_drain_reports_unconfirmed_one_way_messages() -> None:
    peers: list[Any] = []
    async with zt.open_node(
        "127.0.0.1:0", cluster=CLUSTER, node_id="server", tls=None, drain_timeout=0
    ) as node:
        node.handle("register", lambda message: peers.append(message.peer))
        target = Target(node.address, CLUSTER)

        def register() -> Raw:
            raw = Raw(dial(target), None)
            raw.send(wire.PREFACE + wire.hello(CLUSTER) + wire.subject(1, "register"))
            raw.send(wire.request(1, wire.request_id(1, 0), b""))
            raw.expect(wire.REPLY)
            return raw

        with await trio.to_thread.run_sync(register):
            await peers[0].send_many("events", [b"x"] * 3)
            assert not await node.drain(0.01)
            assert node.statistics().unconfirmed == 3
