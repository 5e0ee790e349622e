"""The end of a group's block, and of its node."""

from contextlib import AsyncExitStack
from itertools import product

import pytest
import trio

import ztransport as zt
from tests.support.backends import TrioBackend, every_backend, open_node
from tests.support.replicas import replicas, responders
from tests.support.waiting import until

TRIO = TrioBackend()


async def stream_once(group):
    async with group.open_stream("work") as stream:
        return await anext(stream)


async def request_all(group):
    (reply,) = (await group.request_all("work", b"")).values()
    return reply


CALLS = {
    "request": lambda group: group.request("work", b""),
    "request_all": request_all,
    "stream": stream_once,
    "direct": lambda group: group.peer_for("key").request("work", b""),
}


def serve_slowly(backend, node):
    """Serve ``work``; return an event that is set when it begins, and one that lets it end."""
    began, may_end = backend.Event(), backend.Event()

    async def work(_):
        began.set()
        await may_end.wait()
        return b"done"

    async def streamed(stream):
        await stream.send(await work(stream))

    node.handle("work", work)
    node.handle_stream("work", streamed)
    return began, may_end


@every_backend
@pytest.mark.parametrize("kind", CALLS)
async def test_a_groups_block_refuses_new_calls_and_lets_running_ones_finish(backend, kind):
    async with (
        open_node(backend) as server,
        open_node(backend, None, drain_timeout=3_600) as client,
        backend.tasks() as tasks,
    ):
        (began, may_end), is_leaving = serve_slowly(backend, server), backend.Event()

        async def call():
            assert await CALLS[kind](group) == b"done"

        async def call_late():
            await is_leaving.wait()
            for late in CALLS.values():
                with pytest.raises(zt.Closed):
                    await late(group)
            may_end.set()

        async with zt.open_group(client, [server.address]) as group:
            await until(lambda: group.peers)
            tasks.start(call)
            tasks.start(call_late)
            await began.wait()
            is_leaving.set()
        assert may_end.is_set()


async def test_a_groups_block_waits_for_running_calls_even_if_it_is_cancelled():
    async with open_node(TRIO) as server, open_node(TRIO, None) as client, TRIO.tasks() as tasks:
        began, may_end = serve_slowly(TRIO, server)

        async def call():
            assert await group.request("work", b"") == b"done"

        with trio.CancelScope() as scope:
            async with zt.open_group(client, [server.address]) as group:
                tasks.start(call)
                await began.wait()
                scope.cancel()
                may_end.set()


@every_backend
@pytest.mark.parametrize(
    ("kind", "ending"),
    [*product(["request", "stream"], ["aclose", "block", "node"]), ("request_all", "node")],
)
async def test_closing_a_group_or_the_end_of_drain_timeout_fails_running_calls(
    backend, kind, ending
):
    seconds = 3_600 if ending == "aclose" else 0
    async with (
        open_node(backend, drain_timeout=0) as server,
        open_node(backend, None, drain_timeout=seconds) as client,
        backend.tasks() as tasks,
        AsyncExitStack() as block,
    ):
        began, _ = serve_slowly(backend, server)

        async def close():
            await began.wait()
            await {"aclose": group, "block": block, "node": client}[ending].aclose()

        group = await block.enter_async_context(zt.open_group(client, [server.address]))
        await until(lambda: group.peers)
        tasks.start(close)
        try:
            outcome = await CALLS[kind](group)
        except zt.Error as error:
            outcome = error
        assert isinstance(outcome, zt.ConnectionLost | zt.ShuttingDown)


@every_backend
async def test_a_call_that_waits_for_a_connection_does_not_delay_the_end_of_the_block(backend):
    async with (
        open_node(backend, None, drain_timeout=3_600) as client,
        backend.tasks() as tasks,
    ):
        began = backend.Event()

        async def call():
            began.set()
            with pytest.raises(zt.Closed):
                await group.request("work", b"", timeout=None)

        async with zt.open_group(client, ["unix:/nowhere"]) as group:
            tasks.start(call)
            await began.wait()


@every_backend
async def test_a_drain_inside_the_block_lets_handlers_use_the_group_and_then_refuses_calls(
    backend, caplog
):
    async with (
        replicas(backend, "ab") as (_, a, b),
        open_node(backend, node_id="front") as front,
        zt.open_group(front, [a.address, b.address]) as group,
        backend.tasks() as tasks,
    ):
        began = backend.Event()

        async def order(_):
            began.set()
            await until(lambda: front._is_draining)
            await group.peer_for("key").aclose()
            await until(lambda: len(group.peers) == 2)
            return b"%d" % len(await responders(group))

        async def call():
            assert await (await a.connect(front.address, pooled=False)).request("o", b"") == b"2"

        front.handle("o", order)
        await until(lambda: len(group.peers) == 2)
        tasks.start(call)
        await began.wait()
        assert await front.drain()
        with pytest.raises(zt.ShuttingDown) as raised:
            await group.request("who", b"", timeout=None)
        assert raised.value.retry_safe
        assert not caplog.records
