"""Repeats operations, and prints those that leak: ``python -m tests.support.leaks LOOP ROUTE``."""

import gc
import logging
import operator
import sys
import tempfile
from pathlib import Path

import anyio

from tests.support import operations
from tests.support.heap import Heap, drop_cancelled_timers

CALLS = "reply batch errors invalid_argument timeout cancellation statistics"
STREAMS = "stream_end stream_reset stream_cancellation stream_error"
CONNECTIONS = "refused_handshake departed_client crashed_client reconnect"

TABLE = {
    ("trio", "zt/1"): f"{CALLS} {STREAMS} one_way parts {CONNECTIONS} reload group departed_member",
    ("asyncio", "zt/1"): f"{CALLS} {STREAMS} one_way reconnect reload blocking_calls",
    ("asyncio", "zeebe"): f"{CALLS} one_way {CONNECTIONS}",
    ("asyncio", "grpc"): f"{CALLS} {STREAMS} {CONNECTIONS} group",
    ("trio", "gateway"): f"{CALLS} one_way {CONNECTIONS} reload departed_subscriber",
    ("trio", "edge"): f"{CALLS} {STREAMS} {CONNECTIONS} reload",
}

WARM_UP = 16
ROUNDS_MAX = 10
"""Enough to outlast the five seconds for which h2 remembers a reset stream."""
NOISE = Heap(blocks=0.5, native_bytes=8)
"""The change for each repetition from which it counts: half an object, or one pointer."""
TOMBSTONE = NOISE._replace(native_bytes=128)
"""Gossip must remember the ids of the last 131,072 departed members, to refuse their replays."""


async def repeat(site, operation, count):
    for _ in range(count):
        await operation(site)
    for _ in range(3):  # The other side must have seen the end of the last operation.
        await operations.reply(site)
    return Heap.now()


async def growth(site, operation):
    """Return the growth for each repetition, or `None` if it stops.

    Each round is as long as all before it, so that a leaking array has to grow in every one, while
    bounded caches fill up. Memory that an earlier operation frees late can hide a leak, so one
    round that shrinks is not enough.
    """
    limits = TOMBSTONE if operation is operations.departed_member else NOISE
    before = await repeat(site, operation, WARM_UP)
    has_shrunk = False
    for number in range(ROUNDS_MAX):
        count = WARM_UP << number
        after = await repeat(site, operation, count)
        change = Heap(*((new - old) / count for new, old in zip(after, before, strict=True)))
        if all(map(operator.lt, change, limits)):
            if has_shrunk or all(map(operator.lt, map(abs, change), limits)):
                return None
            has_shrunk = True
        before = after
    return change if any(map(operator.ge, change, limits)) else None


async def main(route, names, folder):
    async with operations.Site() as site:
        await site.open(route, folder)
        if site.protocol == "grpc":
            # h2 remembers reset streams for five seconds, in tables that must first have grown.
            for _ in range(300):
                await operations.stream_error(site)
                await operations.stream_reset(site)
        gc.freeze()
        for name in names:
            if found := await growth(site, getattr(operations, name)):
                print(f"each {name} leaves {found}", flush=True)


if __name__ == "__main__":
    loop, route, *names = sys.argv[1:]
    logging.disable()  # The rate limits remember each line for a second.
    drop_cancelled_timers()
    with tempfile.TemporaryDirectory() as folder:
        anyio.run(main, route, names or TABLE[loop, route].split(), Path(folder), backend=loop)
