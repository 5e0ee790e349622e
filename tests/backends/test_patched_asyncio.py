"""Nodes in an asyncio that a library has changed."""

import asyncio

import pytest

import ztransport as zt
from tests.support.backends import AsyncioBackend, open_node, pair
from tests.support.waiting import until

pytestmark = pytest.mark.asyncio


class Resumed:
    """Continues a coroutine that has yielded ``first``."""

    def __init__(self, coroutine, first):
        self.coroutine, self.first = coroutine, first

    def __await__(self):
        step = self.first
        try:
            while True:
                try:
                    yield step
                except BaseException as error:
                    step = self.coroutine.throw(error)
                else:
                    step = self.coroutine.send(None)
        except StopIteration as ended:
            return ended.value


def borrowing_factory(shared):
    """Return a factory that runs each first step under the task ``shared``, or under none."""

    def factory(loop, coroutine, **named):
        borrows = shared is not None and asyncio.current_task() is None
        if borrows:
            asyncio.tasks._enter_task(loop, shared)
        try:
            resumed = Resumed(coroutine, coroutine.send(None))
        except StopIteration as ended:
            resumed = asyncio.sleep(0, ended.value)
        finally:
            if borrows:
                asyncio.tasks._leave_task(loop, shared)

        async def rest():
            return await resumed

        return asyncio.Task(rest(), loop=loop, **named)

    return factory


@pytest.mark.parametrize("has_shared_task", [False, True])
async def test_handlers_are_cancelled_if_a_factory_runs_their_first_step(has_shared_task):
    events, loop = [], asyncio.get_running_loop()

    async def hang(_):
        events.append("started")
        try:
            await asyncio.Event().wait()
        finally:
            events.append("cancelled")

    shared = asyncio.create_task(asyncio.Event().wait())
    async with pair(AsyncioBackend(), drain_timeout=0) as (server, peer):
        server.handle("hang", hang)
        call = asyncio.create_task(peer.request("hang", b"", timeout=None))
        loop.set_task_factory(borrowing_factory(shared if has_shared_task else None))
        await until(lambda: events)
        loop.set_task_factory(None)
        call.cancel()
        await until(lambda: events == ["started", "cancelled"])
    assert shared.cancel()


async def test_a_loop_that_hides_its_current_task_gets_one_clear_error(monkeypatch, caplog):
    async def echo(message):
        return message.payload

    async with pair(AsyncioBackend()) as (server, peer):
        server.handle("echo", echo)
        with monkeypatch.context() as patched:
            patched.setattr(asyncio, "current_task", lambda *_: None)
            assert await peer.request("echo", b"served") == b"served"
            with pytest.raises(zt.NotSupported, match="asyncio reports no current task"):
                async with open_node(AsyncioBackend()):
                    pass
    assert not caplog.text
