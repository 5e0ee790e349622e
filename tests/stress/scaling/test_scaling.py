"""CPU time grows linearly with the load, so no hot path is quadratic."""

import asyncio
import gc
import math
import random
import statistics
import tempfile
import time
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path

import pytest
import trio

import ztransport as zt
from tests.support.tiers import parts
from ztransport.topics import Topics
from ztransport.topics._topics import table_of

RATIO_MAX = 15
KIB = 1 << 10
# No keepalives: their cost is that of the connections times the duration, which grows too.
LIMITS = zt.Limits(streams_max=16_384, ping_interval_ms=100_000, liveness_timeout_ms=600_000)


async def concurrently(tasks):
    if not trio.lowlevel.in_trio_run():
        await asyncio.gather(*(task() for task in tasks))
        return
    async with trio.open_nursery() as nursery:
        for task in tasks:
            nursery.start_soon(task)


async def waiting_senders(server, peer, count):
    """Send 64 KiB from each of ``count`` tasks on one subject, so flow control blocks most."""
    events, send = server.subscribe("events"), partial(peer.send, "events", bytes(64 * KIB))

    async def read():
        for _ in range(count):
            await anext(events)

    await concurrently([*count * [send], read])


async def busy_streams(server, peer, count):
    """Download four messages of 16 KiB on each of ``count`` streams of one connection."""
    payloads = 4 * [bytes(16 * KIB)]
    server.handle_stream("download", lambda stream: stream.send_many(payloads))

    async def download():
        async with peer.open_stream("download") as stream:
            assert [payload async for payload in stream] == payloads

    await concurrently(count * [download])


async def prefix_handlers(server, peer, count):
    """Register ``count`` prefix handlers, and call each once."""
    for number in range(count):
        server.handle_prefix(f"tenant-{number}.", lambda _: b"")
    for number in range(count):
        await peer.request(f"tenant-{number}.get", b"")


async def arriving_peers(server, peer, count):
    """Open ``count`` connections one by one, while a task reads ``peers`` at every change."""

    async def wait():
        while len(server.peers) <= 2 * count:
            await server.peers_changed()

    async def connect():
        for number in range(count):
            await server.connect(server.address, pool=str(number))

    await concurrently([wait, connect])


async def group_peers(server, _, count):
    """Open a group of ``count`` peers, and make calls that work or that fail at every peer."""
    server.handle("work", lambda _: b"")
    server.handle_stream("work", lambda stream: anext(stream, None))
    with tempfile.TemporaryDirectory() as folder:
        await server.listen(f"unix:{folder}/socket")
        for number in range(count):
            Path(folder, str(number)).symlink_to("socket")  # noqa: ASYNC240
        async with zt.open_group(server, [f"unix:{folder}/{n}" for n in range(count)]) as group:
            await group.request_all("work", b"", timeout=None)
            for key in (None, b"key"):
                with pytest.raises(zt.NoHandler):
                    await group.request("typo", b"", key=key, timeout=None)
                await group.send("work", b"", key=key)
                (await group.open_stream("work", key=key)).close()


async def many_topics(_server, _peer, count):
    """Fill a broker with ``count`` topics; evict the half without messages, and refuse as many."""
    topics = Topics(None, topics_max=count)
    for number in range(count // 2):
        with topics.using(b"old-%d" % number, {}) as partition, partition.subscribe("absent"):
            pass
    for number in range(2 * count):
        with suppress(zt.LimitExceeded), topics.using(b"%d" % number, {}) as partition:
            partition.append([b"m"])


async def stalled_subscribers(_server, _peer, count):
    """Let ``count`` subscribers stall at different messages and leave, and give up on them."""
    topics = Topics(None, queue_messages_max=count, subscriptions_max=count + 1)
    table_of(topics).timers.set(0, math.inf)
    partition, blocks = topics.partition(b"jobs", {}), [ExitStack() for _ in range(count)]
    with partition.subscribe("healthy") as healthy:
        places = [one.enter_context(partition.subscribe(str(id(one)))) for one in blocks]
        partition.append(count * [b"m"])
        for offset, place in [(count, healthy), *enumerate(places)]:
            partition.acknowledge(place, offset)
        for block in random.Random(0).sample(blocks, count):
            block.close()
        assert partition.append(count * [b"m"]) == count


LOADS = {
    arriving_peers: 400,
    waiting_senders: 1_000,
    busy_streams: 1_000,
    prefix_handlers: 2_000,
    group_peers: 100,
    many_topics: 2_000,
    stalled_subscribers: 1_000,
}
LOOPS = {"asyncio": lambda main: asyncio.run(main()), "trio": trio.run}


async def cpu_seconds(load, count):
    """Run a load between two nodes in this process, and return the CPU seconds of both."""
    open_node = partial(zt.open_node, cluster="scaling", tls=None, limits=LIMITS, drain_timeout=0)
    async with (
        open_node("127.0.0.1:0", node_id="server") as server,
        open_node(None, node_id="client") as client,
    ):
        peer = await client.connect(server.address)
        gc.collect()
        # Only a large load would reach the threshold of a full collection, and pay for it.
        gc.disable()
        try:
            began = time.process_time()
            await load(server, peer, count)
            return time.process_time() - began
        finally:
            gc.enable()


def ratio(run, load, count):
    """Return the CPU time of ten times the load, relative to that of the load.

    The small load runs ten times. That takes as long as the large one, so machine noise affects
    both alike.
    """
    few = statistics.mean(run(partial(cpu_seconds, load, count)) for _ in range(10))
    return run(partial(cpu_seconds, load, 10 * count)) / few


@pytest.mark.usefixtures("many_descriptors", "without_logging")
@pytest.mark.parametrize("loop", LOOPS)
@pytest.mark.parametrize("load", parts(LOADS))
def test_ten_times_the_load_costs_at_most_fifteen_times_the_cpu(load, loop, checks, scale):
    count = scale(2, LOADS[load])
    times = statistics.median(ratio(LOOPS[loop], load, count) for _ in range(scale(1, 3)))
    checks.at_most(f"from {count} to {10 * count}", times, RATIO_MAX, "times the CPU")
