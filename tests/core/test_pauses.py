"""No call goes to a connection that has ended while the event loop was blocked."""

import time
from contextlib import asynccontextmanager

import pytest

import ztransport as zt
from tests.support.backends import every_backend, open_node
from tests.support.relay import relayed
from tests.support.waiting import until

SUBJECT = "t.T/Work"


def pause():
    time.sleep(0.02)


@asynccontextmanager
async def served(backend):
    """Yield a client, a relay to a server, and the payloads that the server has received."""
    seen = []

    def handle(message):
        seen.append(message.payload)
        return b""

    async def handle_stream(stream):
        await stream.send(b"")
        seen.extend([message async for message in stream])

    async with (
        open_node(backend, protocols=("zt/1", "zeebe", "grpc")) as server,
        open_node(backend) as client,
    ):
        server.handle(SUBJECT, handle)
        server.handle_stream("t.T/Stream", handle_stream)
        with relayed(server.address) as relay:
            yield client, relay, seen
            assert client.statistics().possibly_lost == 0


async def request(target):
    await target.request(SUBJECT, b"x", timeout=None)


async def request_many(target):
    assert await target.request_many(SUBJECT, [b"x"], timeout=None) == [b""]


async def send(target):
    await target.send(SUBJECT, b"x")


async def send_many(target):
    await target.send_many(SUBJECT, [b"x", b"y"])


async def stream(target):
    async with target.open_stream("t.T/Stream", timeout=float("inf")) as opened:
        await opened.send(b"x")
        opened.finish()
        assert [message async for message in opened] == [b""]


@every_backend
@pytest.mark.parametrize(
    ("protocol", "call"),
    [
        *(("zt/1", call) for call in (request, request_many, send, send_many, stream)),
        *(("zeebe", call) for call in (request, send)),
        *(("grpc", call) for call in (request, stream)),
    ],
)
async def test_a_call_after_a_pause_waits_for_the_next_connection(backend, protocol, call):
    async with served(backend) as (client, relay, seen):
        peer = await client.connect(relay.address, protocol=protocol)
        relay.cut()
        pause()
        await call(peer)
        await until(lambda: b"x" in seen)


@every_backend
@pytest.mark.parametrize("call", [request, send, stream])
async def test_a_groups_call_after_a_pause_waits_for_the_next_connection(backend, call):
    async with (
        served(backend) as (client, relay, seen),
        zt.open_group(client, [relay.address]) as group,
    ):
        await group.request(SUBJECT, b"connect", timeout=None)
        relay.cut()
        pause()
        await call(group)
        await until(lambda: b"x" in seen)


@every_backend
@pytest.mark.parametrize("call", [request, send])
@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("has_output", [False, True])
async def test_a_handler_that_blocks_forwards_on_the_next_connection(
    backend, call, is_async, has_output
):
    def forward(message):
        for _ in range(3 * has_output):  # Only the first message of a burst is written at once.
            inbound.send_nowait("other", b"")
        relay.cut()
        pause()
        message.forward(onward)

    async def forward_in_task(message):
        forward(message)

    async with served(backend) as (gateway, relay, seen):
        onward = await gateway.connect(relay.address)
        gateway.handle(SUBJECT, forward_in_task if is_async else forward)
        gateway.handle("other", lambda _: None)
        inbound = await gateway.connect(gateway.address)
        await call(inbound)
        await until(lambda: seen == [b"x"])


@every_backend
async def test_send_nowait_after_a_pause_fails_only_if_the_connection_has_ended(backend):
    async with served(backend) as (client, relay, _):
        client.subscribe(SUBJECT)
        ended, healthy = await client.connect(relay.address), await client.connect(client.address)
        relay.cut()
        pause()
        with pytest.raises(zt.WouldBlock):
            ended.send_nowait(SUBJECT, b"")
        healthy.send_nowait(SUBJECT, b"")


@every_backend
async def test_a_request_to_an_unpooled_peer_that_has_ended_in_a_pause_is_retry_safe(backend):
    async with served(backend) as (client, relay, _):
        peer = await client.connect(relay.address, pooled=False)
        relay.cut()
        pause()
        with pytest.raises(zt.ConnectionLost) as raised:
            await request(peer)
        assert raised.value.retry_safe
