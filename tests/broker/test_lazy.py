"""Subscribing acknowledge lazily where the broker's queue is large."""

from __future__ import annotations

import math
import time
from contextlib import asynccontextmanager

import pytest
import trio
import trio.testing

import ztransport as zt
from tests.support import roles
from tests.support.waiting import until
from ztransport.topics import Topics
from ztransport.topics._subscribing import Subscribing


@asynccontextmanager
async def following(topics):
    """Yield a broker, its partition, and a function that passes one message to a subscriber."""
    async with (
        roles.served(topics) as (broker, peer),
        peer.open_stream("subscribe", b"jobs") as stream,
        trio.open_nursery() as nursery,
    ):
        await roles.offset_of(stream)
        sink, read = trio.open_memory_channel(math.inf)

        async def follow():
            async for message in stream:
                sink.send_nowait(message)

        async def pass_one():
            await peer.request("publish", b"job", metadata={"topic": b"jobs"})
            await read.receive()
            # A prompt acknowledgement arrives before this request.
            await peer.request("epoch", b"")

        nursery.start_soon(follow)
        yield broker, topics.partition(b"jobs", {}), pass_one
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("bounds", [{}, {"queue_bytes_max": math.inf}])
async def test_a_subscriber_that_keeps_up_acknowledges_a_few_times_a_second(monkeypatch, bounds):
    calls, acknowledge = [], Subscribing.acknowledge
    monkeypatch.setattr(
        Subscribing, "acknowledge", lambda *given: calls.append(acknowledge(*given))
    )
    began = time.monotonic()
    async with following(Topics(None, **bounds)) as (_, partition, pass_one):
        for _ in range(100):
            await pass_one()
        await until(lambda: roles.committed(partition) == partition.end)
    assert 1 <= len(calls) <= 2 + (time.monotonic() - began) / 0.09


@pytest.mark.parametrize("bounds", [{"queue_messages_max": 1_000}, {"queue_bytes_max": 1 << 20}])
async def test_a_small_queue_keeps_acknowledgements_prompt(bounds):
    async with following(Topics(None, **bounds)) as (_, partition, pass_one):
        for _ in range(5):
            await pass_one()
            assert roles.committed(partition) == partition.end


async def test_a_drain_collects_the_delayed_acknowledgements_at_once():
    async with (
        following(Topics(None)) as (broker, partition, pass_one),
        trio.open_nursery() as tasks,
    ):
        await pass_one()
        tasks.start_soon(broker.drain, 60)
        await trio.testing.wait_all_tasks_blocked()
        (subscriber,) = broker.node.peers
        with pytest.raises(zt.NoHandler):
            await subscriber.request("round trip", b"")
        assert roles.committed(partition) == partition.end
