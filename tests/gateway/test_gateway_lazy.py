"""A gateway forwards the permission to acknowledge lazily, and collects what was delayed."""

from __future__ import annotations

import math
import time
from contextlib import AsyncExitStack, asynccontextmanager, suppress

import pytest
import trio
import trio.testing

import ztransport as zt
from tests.support import roles
from tests.support.broker_parts import backlog
from tests.support.relay import relayed
from tests.support.waiting import until
from ztransport.topics import Topics


class Path:
    """A broker, a gateway, and a subscriber that reads all but the message ``stall``."""

    def __init__(self, broker, direct):
        self.broker, self.direct = broker, direct
        self.block = trio.CancelScope()
        self.may_exit, self.has_ended = trio.Event(), trio.Event()
        self._sink, self._read = trio.open_memory_channel(math.inf)

    async def serve(self, settings, task_status):
        with self.block:
            async with roles.gateway(self.broker.node.address, **settings) as self.gateway:
                task_status.started()
                await self.may_exit.wait()

    async def follow(self, task_status):
        async with (
            roles.client(self.gateway.node.address) as self.peer,
            self.peer.open_stream("subscribe", b"jobs") as stream,
        ):
            await roles.offset_of(stream)
            task_status.started()
            with suppress(zt.Error):
                async for message in stream:
                    self._sink.send_nowait(message)
                    if message == b"stall":
                        await stream.acknowledged(1)
        self.has_ended.set()

    async def pass_one(self, message=b"job"):
        await self.direct.request("publish", message, metadata={"topic": b"jobs"})
        await self._read.receive()

    async def settle(self):
        """Wait until prompt frames have travelled from the broker to the subscriber and back."""
        for _ in range(3):
            await self.peer.request("epoch", b"")

    @property
    def is_consumed(self):
        return not backlog(*self.broker.topics)


@asynccontextmanager
async def open_path(topics=None, **settings):
    async with (
        roles.served(topics, drain_timeout=0) as (broker, direct),
        trio.open_nursery() as tasks,
    ):
        path = Path(broker, direct)
        await tasks.start(path.serve, settings)
        await tasks.start(path.follow)
        yield path
        tasks.cancel_scope.cancel()


async def test_a_subscriber_behind_a_gateway_acknowledges_a_few_times_a_second():
    async with open_path() as path:
        began, totals = time.monotonic(), set()
        for _ in range(50):
            await path.pass_one()
            totals.add(path.peer.statistics().bytes_sent)
        assert len(totals) <= 3 + (time.monotonic() - began) / 0.09
        await until(lambda: path.is_consumed)


@pytest.mark.parametrize(
    ("bounds", "limits"),
    [
        ({"queue_messages_max": 1_000}, {}),
        ({"queue_bytes_max": 1 << 20}, {}),
        # The queue holds many of the gateway's windows, but not of the subscriber's.
        ({"queue_messages_max": 1_000}, {"stream_window_count": 64}),
    ],
)
async def test_a_small_queue_keeps_acknowledgements_prompt(bounds, limits):
    async with open_path(Topics(None, **bounds), limits=zt.Limits(**limits)) as path:
        for _ in range(5):
            await path.pass_one()
            await path.settle()
            assert path.is_consumed


async def test_a_draining_broker_gets_the_delayed_acknowledgements_at_once():
    async with open_path() as path, trio.open_nursery() as tasks:
        await path.pass_one()
        tasks.start_soon(path.broker.drain, 60)
        await trio.testing.wait_all_tasks_blocked()
        with suppress(zt.Error):  # The subscriber closes its node when the drain ends its stream.
            await path.settle()
        assert path.is_consumed


@pytest.mark.parametrize("drain_timeout", [0, 600])
@pytest.mark.parametrize("stop", ["exit", "cancel", "stop_relays"])
async def test_a_stop_acknowledges_exactly_what_was_finished(monkeypatch, stop, drain_timeout):
    # Waiting for the unfinished message would outlast the test.
    monkeypatch.setattr("ztransport.gateway._server._COLLECT_SECONDS_MIN", 500)
    monkeypatch.setattr("ztransport.gateway._server._COLLECT_SECONDS_MAX", 500)
    async with open_path(drain_timeout=drain_timeout) as path:
        for message in (b"job", b"job", b"job", b"stall"):
            await path.pass_one(message)
        stops = {"exit": path.may_exit.set, "cancel": path.block.cancel}
        stops.get(stop, path.gateway.stop_relays)()
        await path.has_ended.wait()
        await until(lambda: not any(p.statistics().streams_open for p in path.broker.node.peers))
        async with path.direct.open_stream("subscribe", b"jobs") as stream:
            assert await roles.offset_of(stream) == 3


@pytest.mark.slow
async def test_a_silent_subscriber_does_not_hold_up_a_stop_for_good(monkeypatch):
    monkeypatch.setattr("ztransport.gateway._server._COLLECT_SECONDS_MAX", 0.01)
    async with (
        roles.broker() as broker,
        roles.gateway(broker.node.address, drain_timeout=0) as gateway,
        AsyncExitStack() as stack,
    ):
        link = stack.enter_context(relayed(gateway.node.address))
        peer = await stack.enter_async_context(roles.client(link.address))
        stream = await stack.enter_async_context(peer.open_stream("subscribe", b"jobs"))
        await roles.offset_of(stream)
        link.up = 0
        gateway.stop_relays()
        with pytest.raises(zt.ShuttingDown):
            await anext(stream)
