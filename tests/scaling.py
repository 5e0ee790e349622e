"""Compare the CPU time of a load with that of ten times the load: ``python -m tests.scaling``."""

import argparse
import asyncio
import gc
import logging
import resource
import statistics
import sys
import time
from functools import partial

import trio

import ztransport as zt

RATIO_MAX = 15
KIB = 1 << 10
LIMITS = zt.Limits(streams_max=16_384)


async def side_by_side(tasks):
    if not trio.lowlevel.in_trio_run():
        await asyncio.gather(*(task() for task in tasks))
        return
    async with trio.open_nursery() as nursery:
        for task in tasks:
            nursery.start_soon(task)


async def waiting_senders(server, peer, count):
    """Each task sends 64 KiB on the same subject."""
    events, send = server.subscribe("events"), partial(peer.send, "events", bytes(64 * KIB))

    async def read():
        for _ in range(count):
            await anext(events)

    await side_by_side([*count * [send], read])


async def busy_streams(server, peer, count):
    """Each stream of one connection downloads four messages of 16 KiB."""
    payloads = 4 * [bytes(16 * KIB)]
    server.handle_stream("download", lambda stream: stream.send_many(payloads))

    async def download():
        async with peer.open_stream("download") as stream:
            assert [payload async for payload in stream] == payloads

    await side_by_side(count * [download])


async def prefix_handlers(server, peer, count):
    """Each handler is registered and called once."""
    for number in range(count):
        server.handle_prefix(f"tenant-{number}.", lambda _: b"")
    for number in range(count):
        await peer.request(f"tenant-{number}.get", b"")


async def arriving_peers(server, peer, count):
    """A task copies ``peers`` whenever it changes, while clients connect one by one."""

    async def wait():
        while len(server.peers) <= 2 * count:
            await server.peers_changed()

    async def connect():
        for number in range(count):
            await server.connect(server.address, pool=str(number))

    await side_by_side([wait, connect])


LOADS = {arriving_peers: 400, waiting_senders: 1_000, busy_streams: 1_000, prefix_handlers: 2_000}
LOOPS = {"asyncio": lambda main: asyncio.run(main()), "trio": trio.run}


async def cpu_seconds(load, count):
    """Return the CPU time of both nodes together."""
    open_node = partial(zt.open_node, cluster="scaling", tls=None, limits=LIMITS, drain_timeout=0)
    async with (
        open_node("127.0.0.1:0", node_id="server") as server,
        open_node(None, node_id="client") as client,
    ):
        peer = await client.connect(server.address)
        gc.collect()
        began = time.process_time()
        await load(server, peer, count)
        return time.process_time() - began


def ratio(run, load, count):
    """Ten small runs take as long as the large one, so a busy machine disturbs both alike."""
    few = statistics.mean(run(partial(cpu_seconds, load, count)) for _ in range(10))
    return run(partial(cpu_seconds, load, 10 * count)) / few


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=3, help="the median counts (default: 3)")
    rounds, worst = range(parser.parse_args().rounds), 0
    logging.disable()
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    for load, count in LOADS.items():
        for loop, run in LOOPS.items():
            times = statistics.median(ratio(run, load, count) for _ in rounds)
            print(f"{load.__name__} ({loop}), {count} to {10 * count}: {times:.1f} times the CPU")
            worst = max(worst, times)
    return worst > RATIO_MAX


if __name__ == "__main__":
    sys.exit(main())
