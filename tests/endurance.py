"""One node that asks itself for half an hour, while some calls time out and some fail.

`python -m tests.endurance --minutes 30` prints what the process holds each minute. It ends with 1
if that has grown since the fifth minute.
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import os
import sys
import time
from collections import Counter
from dataclasses import dataclass

import psutil

import ztransport as zt
from ztransport_bench.host import environment

TICK_S = 0.01
PAYLOAD = bytes(200)
WARM_UP_MINUTES = 5
GROWTH_BYTES_MAX = 5_000_000


@dataclass(frozen=True)
class Held:
    """What the process holds."""

    resident_bytes: int
    descriptors: int
    objects: int

    @classmethod
    def now(cls) -> Held:
        """Count what is left after a collection."""
        gc.collect()
        own = sum(type(thing).__module__.startswith("ztransport") for thing in gc.get_objects())
        descriptors = psutil.Process().num_fds()
        return cls(environment.resident_bytes(os.getpid()), descriptors, own)


async def ask(peer: zt.Peer, subject: str, timeout: float, ends: Counter[str]) -> None:
    """Ask once and count how it ended."""
    try:
        await peer.request(subject, PAYLOAD, timeout=timeout)
        ends["answered"] += 1
    except zt.Error as error:
        ends[type(error).__name__] += 1


async def load(peer: zt.Peer, rate: int, seconds: float, ends: Counter[str]) -> None:
    """Ask `rate` times a second; of twenty calls one times out and one fails."""
    begun, asked = time.monotonic(), 0
    async with asyncio.TaskGroup() as calls:
        while (spent := time.monotonic() - begun) < seconds:
            while asked < spent * rate:
                subject, timeout = {0: ("late", 0.02), 1: ("refuse", 5.0)}.get(
                    asked % 20, ("echo", 5.0)
                )
                calls.create_task(ask(peer, subject, timeout, ends))
                asked += 1
            await asyncio.sleep(TICK_S)


async def late(_: zt.Message) -> None:
    """Answer nobody in time."""
    await asyncio.sleep(1)


def refuse(_: zt.Message) -> None:
    """Say no."""
    raise zt.Rejected(7, "not now")


async def endure(minutes: int, rate: int) -> bool:
    """Print a line each minute; return whether nothing grew after the warm-up."""
    held: list[Held] = []
    ends: Counter[str] = Counter()
    async with zt.open_node("127.0.0.1:0", cluster="c", node_id="a", tls=None) as node:
        node.handle("echo", lambda message: message.payload)
        node.handle("late", late)
        node.handle("refuse", refuse)
        peer = await node.connect(str(node.address))
        for minute in range(1, minutes + 1):
            await load(peer, rate, 60, ends)
            held.append(Held.now())
            print(f"minute {minute}: {held[-1]}, {dict(ends)}", flush=True)
    first, last = held[min(WARM_UP_MINUTES, minutes) - 1], held[-1]
    grown = last.resident_bytes - first.resident_bytes
    same = (first.descriptors, first.objects) == (last.descriptors, last.objects)
    print(f"{grown / 1e6:+.1f} MB since minute {WARM_UP_MINUTES}; the rest same: {same}")
    return same and grown < GROWTH_BYTES_MAX


def main() -> None:
    """Run from the command line."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--minutes", type=int, default=30)
    parser.add_argument("--rate", type=int, default=2_000, help="requests a second")
    options = parser.parse_args()
    sys.exit(not asyncio.run(endure(options.minutes, options.rate)))


if __name__ == "__main__":
    main()
