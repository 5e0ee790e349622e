"""The calls that a node may make while it drains, and those that its drain waits for."""

import asyncio

import anyio
import pytest

import ztransport as zt
from tests.support.addresses import own_loopback
from tests.support.backends import HANG_SECONDS, AsyncioBackend, every_backend, open_node, pair


@every_backend
@pytest.mark.parametrize("protocol", ["zt/1", "zeebe", "grpc"])
async def test_a_handler_of_a_draining_node_can_call_dial_and_outlast_a_restart(backend, protocol):
    def open_stock(address):
        return open_node(backend, address, protocols=("zt/1", "zeebe", "grpc"))

    began, restarted = backend.Event(), backend.Event()

    async def order(_):
        began.set()
        await restarted.wait()
        fresh = await shop.connect(address, pooled=False, protocol=protocol)
        return await pooled.request("a.B/C", b"") + await fresh.request("a.B/C", b"")

    async def call():
        assert await peer.request("order", b"", timeout=None) == b"okok"

    async with pair(backend) as (shop, peer), backend.tasks() as tasks:
        shop.handle("order", order)
        async with open_stock(f"{own_loopback()}:0") as stock:
            address = stock.address
            pooled = await shop.connect(address, protocol=protocol)
            tasks.start(call)
            await began.wait()
            shop._drain()
        while pooled.is_up:
            await shop.peers_changed()
        async with open_stock(address) as stock:
            stock.handle("a.B/C", lambda _: b"ok")
            restarted.set()
            assert await shop.drain(HANG_SECONDS)


@every_backend
async def test_a_request_that_crosses_goaway_can_use_a_backend(backend):
    async def order(_):
        return await backend_peer.request("reserve", b"")

    async with pair(backend) as (shop, peer), open_node(backend) as stock:
        stock.handle("reserve", lambda _: b"ok")
        shop.handle("order", order)
        backend_peer = await shop.connect(stock.address)
        shop._drain()
        with pytest.raises(zt.ShuttingDown, match="this node is draining"):
            backend_peer._request("reserve", b"", None, None)
        assert await peer.request("order", b"") == b"ok"
        assert await shop.drain(HANG_SECONDS)


@every_backend
async def test_a_draining_node_takes_no_work_on_a_connection_that_it_dials(backend):
    async def job(_):
        shop._drain()
        peer = await shop.connect(stock.address)
        return await peer.request("reserve", b"")

    async def reserve(message):
        with pytest.raises(zt.ShuttingDown):
            await message.peer.request("job", b"")
        return b"refused"

    async with pair(backend) as (shop, peer), open_node(backend) as stock:
        stock.handle("reserve", reserve)
        shop.handle("job", job)
        assert await peer.request("job", b"") == b"refused"


@pytest.mark.slow
@every_backend
async def test_other_callers_cannot_hold_a_drain_open(backend):
    may_reply, errors = backend.Event(), {}

    async def order(_):
        shop._drain()
        for name in ("poll", "report", "wait", "watch"):
            tasks.start(lambda name=name: repeat(name))
        await may_reply.wait()

    async def repeat(name):
        # A task that is between two calls may get its next turn only after the drain has ended.
        is_looping = name in {"poll", "report"}
        expected = (zt.ShuttingDown, zt.Closed) if is_looping else zt.ShuttingDown
        with pytest.raises(expected) as caught:  # noqa: PT012
            while True:
                if name == "report":
                    await other.send(name, b"")
                elif name == "watch":
                    await anext(await other.open_stream(name))
                else:
                    await other.request(name, b"", timeout=None)
        errors[name] = caught.value.retry_safe

    async def never_reply(_):
        waiting.append(None)
        if len(waiting) == 2:
            may_reply.set()
        await backend.sleep_forever()

    waiting = []
    async with pair(backend) as (shop, peer), open_node(backend) as stock:
        shop.handle("order", order)
        stock.handle("poll", lambda _: None)
        stock.handle("report", lambda _: None)
        stock.handle("wait", never_reply)
        stock.handle_stream("watch", never_reply)
        other = await shop.connect(stock.address)
        async with backend.tasks() as tasks:
            await peer.request("order", b"")
            assert await shop.drain(HANG_SECONDS)
    del errors["poll"]  # On a slow machine its last call is aborted too.
    assert errors == {"report": True, "wait": False, "watch": False}


@every_backend
async def test_a_drained_node_neither_listens_nor_keeps_dialling(backend):
    async with open_node(backend) as node:
        assert await node.drain()
        with pytest.raises(zt.ShuttingDown, match="open a new node"):
            await node.listen("127.0.0.1:0")
        with pytest.raises(zt.ShuttingDown):
            await node.connect(node.address, wait=3_600)


@every_backend
@pytest.mark.parametrize("kind", ["request", "stream"])
async def test_a_handler_that_drains_its_node_still_replies_while_the_node_closes(backend, kind):
    began = backend.Event()

    async def stop(call):
        began.set()
        reply = b"%r" % await server.drain(HANG_SECONDS)
        await backend.checkpoint()
        return reply if kind == "request" else await call.send(reply)

    async def call():
        if kind == "request":
            assert await peer.request("stop", b"") == b"True"
            return
        async with peer.open_stream("stop") as stream:
            assert await anext(stream) == b"True"

    async with pair(backend) as (server, peer), backend.tasks() as tasks:
        server.handle("stop", stop)
        server.handle_stream("stop", stop)
        tasks.start(call)
        await began.wait()
        await server.aclose()


@every_backend
@pytest.mark.parametrize("has_time", [False, True])
async def test_a_drain_that_overlaps_the_close_returns_its_outcome(backend, has_time):
    began, may_end, outcomes = backend.Event(), backend.Event(), []

    async def work(_):
        began.set()
        await may_end.wait()

    async def drain():
        outcomes.append(await server.drain(3_600))

    timeout = HANG_SECONDS if has_time else 0
    async with pair(backend, drain_timeout=timeout) as (server, peer), backend.tasks() as tasks:
        server.handle("work", work)
        await peer.send("work", b"")
        await began.wait()
        tasks.start(drain)
        while not server._is_draining:
            await backend.checkpoint()
        if has_time:
            may_end.set()
        await server.aclose()
    assert outcomes == [has_time]


@every_backend
async def test_at_its_timeout_a_drain_cancels_tasks_and_fails_queued_forwards_as_retry_safe(
    backend,
):
    began, cancelled = backend.Event(), backend.Event()

    async def work(_):
        began.set()
        try:
            await backend.sleep_forever()
        finally:
            cancelled.set()

    async def call():
        with pytest.raises(zt.ShuttingDown) as caught:
            await peer.request("forward", b"", timeout=None)
        assert caught.value.retry_safe

    async with pair(backend) as (server, peer), backend.tasks() as tasks:
        async with open_node(backend) as stock:
            away = await server.connect(stock.address)
        server.handle("work", work)
        server.handle("forward", lambda message: message.forward(away))
        await peer.send("work", b"")
        tasks.start(call)
        await began.wait()
        while not away.statistics().pending_calls:
            await backend.checkpoint()
        assert not await server.drain(0)
        await cancelled.wait()
        assert await server.drain(HANG_SECONDS), "a loop that polls the drain must end"


def check_drain_in_child_task(backend, run_in_task):
    async def main():
        outcomes = []

        async def drain():
            outcomes.append(await server.drain(3_600))

        async def stop(_):
            await run_in_task(drain)
            return b"%r" % outcomes

        async with pair(backend) as (server, peer):
            server.handle("stop", stop)
            assert await peer.request("stop", b"", timeout=None) == b"[True]"

    backend.run(main)


@every_backend
@pytest.mark.parametrize("library", ["native", "anyio"])
def test_a_handler_can_drain_its_node_from_a_task_group(backend, library):
    async def run_in_task(drain):
        if library == "native":
            async with backend.tasks() as tasks:
                tasks.start(drain)
        else:
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(drain)

    check_drain_in_child_task(backend, run_in_task)


@pytest.mark.parametrize(
    "wrap",
    [
        asyncio.create_task,
        asyncio.gather,
        asyncio.shield,
        lambda drain: asyncio.wait([asyncio.create_task(drain)]),
        lambda drain: asyncio.wait_for(asyncio.shield(drain), HANG_SECONDS),
    ],
)
def test_a_handler_can_drain_its_node_from_a_task_that_it_awaits(wrap):
    check_drain_in_child_task(AsyncioBackend(), lambda drain: wrap(drain()))


@pytest.mark.asyncio
async def test_a_drain_waits_for_a_handler_that_has_started_it_and_goes_on():
    drains = []

    async def stop(_):
        drains.append(asyncio.create_task(server.drain(3_600)))
        await asyncio.sleep(0)
        assert server._is_draining
        return b"%d" % server._running_handlers()

    async with pair(AsyncioBackend()) as (server, peer):
        server.handle("stop", stop)
        assert await peer.request("stop", b"") == b"1"
        assert await drains[0]


@pytest.mark.asyncio
async def test_a_cancelled_anyio_scope_does_not_keep_waking_a_drain():
    draining = asyncio.current_task()
    has_begun = asyncio.Event()

    async def count_cancellations(_):
        has_begun.set()
        for _ in range(200):
            await asyncio.sleep(0)
        return b"%d" % draining.cancelling()

    async with open_node(AsyncioBackend(), None) as client:
        with anyio.CancelScope() as scope:
            async with open_node(AsyncioBackend()) as server:
                server.handle("count", count_cancellations)
                peer = await client.connect(server.address)
                call = asyncio.create_task(peer.request("count", b""))
                await has_begun.wait()
                scope.cancel()
        assert 0 < int(await call) < 10
