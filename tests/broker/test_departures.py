"""A new subscription waits for the handlers of its subscriber's ended streams, and for no other."""

from contextlib import AsyncExitStack, asynccontextmanager

import pytest
import trio
import trio.testing

import ztransport as zt
from tests.support import roles
from tests.support.waiting import until
from ztransport._broker import departures as module


@asynccontextmanager
async def serving(departures, count):
    """Yield a client's streams, the server's, and the event at which their handlers leave."""
    served, may_leave = [], trio.Event()

    async def serve(stream):
        with departures.of(stream), trio.CancelScope(shield=True):
            served.append(stream)
            await may_leave.wait()

    async with roles.served() as (broker, peer), AsyncExitStack() as stack:
        stack.callback(may_leave.set)
        broker.node.handle_stream("watch", serve)
        streams = [await peer.open_stream("watch", b"") for _ in range(count)]
        await until(lambda: len(served) == count)
        yield streams, served, may_leave


async def test_open_streams_are_not_examined(monkeypatch):
    departures, examined = module.Departures(), []
    monkeypatch.setattr(departures, "_is_over", examined.append)
    async with serving(departures, 100) as (streams, served, _):
        await departures.wait()
        assert examined == []
        streams[7].finish()
        await until(lambda: any(one.is_peer_finished for one in served))
        await departures.wait()
        assert examined == [one for one in served if one.is_peer_finished]


@pytest.mark.parametrize("ending", ["reset by the client", "reset here", "finished by both"])
async def test_the_wait_lasts_until_the_handler_of_an_ended_stream_has_left(ending):
    departures, has_waited = module.Departures(), trio.Event()

    async def wait():
        await departures.wait()
        has_waited.set()

    async with serving(departures, 1) as ([stream], [served], may_leave):
        if ending == "finished by both":
            stream.finish()
            served.finish()
        else:
            (served if ending == "reset here" else stream).reset(zt.ConnectionLost("gone"))
        await until(lambda: served._is_closed)
        async with trio.open_nursery() as tasks:
            tasks.start_soon(wait)
            await trio.testing.wait_all_tasks_blocked()
            assert not has_waited.is_set()
            may_leave.set()
        assert has_waited.is_set()
