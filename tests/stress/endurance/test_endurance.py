"""A busy node leaks nothing. It calls itself for minutes, while some calls time out or fail."""

from __future__ import annotations

import asyncio
import gc
import math
import multiprocessing
import os
import time
from collections import Counter
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass

import psutil
import pytest

import ztransport as zt
from ztransport_bench.host import environment

pytestmark = pytest.mark.stress

TICK_S = 0.01
PAYLOAD = bytes(200)
WARM_UP_MINUTES = 5
GROWTH_MB_MAX = 5
LATE_S = 1


@dataclass(frozen=True)
class Usage:
    """The memory, file descriptors and live ztransport objects of this process."""

    resident_bytes: int
    descriptors: int
    objects: int

    @classmethod
    def now(cls) -> Usage:
        """Measure after a garbage collection."""
        gc.collect()
        own = sum(type(thing).__module__.startswith("ztransport") for thing in gc.get_objects())
        descriptors = psutil.Process().num_fds()
        return cls(environment.resident_bytes(os.getpid()), descriptors, own)


async def call(peer: zt.Peer, subject: str, timeout: float, outcomes: Counter[str]) -> None:
    """Make one call and count its outcome."""
    try:
        await peer.request(subject, PAYLOAD, timeout=timeout)
        outcomes["replied"] += 1
    except zt.Error as error:
        outcomes[type(error).__name__] += 1


async def load(peer: zt.Peer, rate: int, seconds: float, outcomes: Counter[str]) -> None:
    """Make `rate` calls a second. Of every twenty, one times out and one is rejected."""
    begun, sent = time.monotonic(), 0
    async with asyncio.TaskGroup() as calls:
        while (spent := time.monotonic() - begun) < seconds:
            while sent < spent * rate:
                subject, timeout = {0: ("late", 0.02), 1: ("refuse", 5.0)}.get(
                    sent % 20, ("echo", 5.0)
                )
                calls.create_task(call(peer, subject, timeout, outcomes))
                sent += 1
            await asyncio.sleep(TICK_S)


async def late(_: zt.Message) -> None:
    await asyncio.sleep(LATE_S)


def refuse(_: zt.Message) -> None:
    raise zt.Rejected(7, "not now")


async def sample_under_load(minutes: float, rate: int) -> list[Usage]:
    """Return the resource use after each minute of load, or after each half of a shorter run."""
    count, samples = max(2, math.ceil(minutes)), []
    outcomes: Counter[str] = Counter()
    async with zt.open_node("127.0.0.1:0", cluster="c", node_id="a", tls=None) as node:
        node.handle("echo", lambda message: message.payload)
        node.handle("late", late)
        node.handle("refuse", refuse)
        peer = await node.connect(str(node.address))
        for number in range(1, count + 1):
            await load(peer, rate, 60 * minutes / count, outcomes)
            await asyncio.sleep(LATE_S)  # let the slow handlers end and free their messages
            samples.append(Usage.now())
            print(f"  {number} of {count}: {samples[-1]}, {dict(outcomes)}", flush=True)
    assert outcomes.keys() == {"replied", "DeadlineExceeded", "Rejected"}, outcomes
    return samples


def measure(minutes: float, rate: int) -> list[Usage]:
    return asyncio.run(sample_under_load(minutes, rate))


def test_memory_descriptors_and_objects_do_not_grow_after_the_warm_up(checks, option):
    """The warm-up is five minutes, or the first half of a shorter run."""
    # Measure in a new process, because in this one, memory that earlier tests have freed would hide
    # a leak.
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as process:
        samples = process.submit(measure, option("minutes", 5), option("rate", 2_000)).result()
    warm, last = samples[min(WARM_UP_MINUTES, len(samples) // 2) - 1], samples[-1]
    grown_mb = (last.resident_bytes - warm.resident_bytes) / 1e6
    checks.at_most("growth of resident memory", grown_mb, GROWTH_MB_MAX, "MB")
    checks.exactly("file descriptors", last.descriptors, warm.descriptors)
    checks.exactly("ztransport objects", last.objects, warm.objects)
