"""Nothing leaks or is lost in a long run. Each part lasts for five minutes.

In `node`, a busy node calls itself, while some calls time out or fail. `deployment` is a soak of
brokers, gateways and gossiping services under a light load, with errors, restarts, pauses, new
certificates, and clients that come and go.

That soak has two brokers and two gateways. Both subscribers must get each confirmed message once. A
process that never restarts must not grow in memory, descriptors or threads from the second third of
the run to the last. The load is light, so the machine may be busy. It covers neither the edge nor
the crash of a broker, which `durability` does.
"""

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
from tests.stress.endurance.deployment import CLIENTS, LASTING, SERVICES, Deployment
from tests.support import heap
from ztransport_bench.host import environment

TICK_S = 0.01
PAYLOAD = bytes(200)
GROWTH_MB_MAX = 5
LATE_S = 1

GROWTH_MAX = {
    "blocks": 1_000,
    "native_bytes": 250_000,
    "resident_bytes": GROWTH_MB_MAX * 1_000_000,
    "descriptors": 3,
    "threads": 2,
}
"""The noise in a process of the soak. A server or service sends over ten errors a second."""
MEMBER_BYTES = 1_000
"""What a service may keep of a departed member, which gossip remembers for a day."""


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


@pytest.mark.part("node")
def test_memory_descriptors_and_objects_do_not_grow_after_the_warm_up(checks, scale):
    """The warm-up is the first half of the run."""
    # Measure in a new process, because in this one, memory that earlier tests have freed would hide
    # a leak.
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as process:
        samples = process.submit(measure, scale(0.02, 5), scale(200, 2_000)).result()
    warm, last = samples[len(samples) // 2 - 1], samples[-1]
    grown_mb = (last.resident_bytes - warm.resident_bytes) / 1e6
    checks.at_most("growth of resident memory", grown_mb, GROWTH_MB_MAX, "MB")
    checks.exactly("file descriptors", last.descriptors, warm.descriptors)
    checks.exactly("ztransport objects", last.objects, warm.objects)


def check_account(checks, deployment):
    sent = deployment.records(*CLIENTS)
    counts = {kind: len(sent[kind]) for kind in ("confirmed", "refused", "unknown", "visit")}
    checks.note(f"{deployment.faults} restarts and pauses, each with a new certificate; {counts}")
    checks.counted(Counter(sent["error"]), Rejected=1, DeadlineExceeded=1)
    checks.counted(Counter(sent["member"]), joined=1, left=1)
    for name in SERVICES:
        received = deployment.records(name)["received"]
        missed = set(sent["confirmed"]).difference(received)
        unsent = set(received).difference(sent["confirmed"], sent["unknown"])
        checks.exactly(f"{name}: confirmed messages missed", len(missed), 0)
        checks.exactly(f"{name}: messages received twice", len(received) - len(set(received)), 0)
        checks.exactly(f"{name}: refused or altered messages received", len(unsent), 0)


def check_growth(checks, name, records, began, seconds):
    """Compare the minima of the second and the last third. Work in flight only adds to them."""
    middle, last = (
        [one for one in records["usage"] if (one["at"] - began) * 3 // seconds == third]
        for third in (1, 2)
    )
    remembered = MEMBER_BYTES * records["member"].count("joined") / 3
    for what, noise in GROWTH_MAX.items():
        before = min(one[what] for one in middle)
        growth = min(one[what] for one in last) - before
        limit = noise + (remembered if what.endswith("bytes") else 0)
        checks.at_most(f"{name}: growth from {before:,}", growth, limit, what.replace("_", " "))


@pytest.mark.part("deployment")
@pytest.mark.skipif(not heap.IS_MEASURABLE, reason="needs glibc's mallinfo2")
def test_a_deployment_delivers_each_confirmed_message_and_does_not_grow(checks, scale, tmp_path):
    with Deployment(tmp_path, scale(15, 300)) as deployment:
        began = deployment.run()
        lines = deployment.log_lines()
    check_account(checks, deployment)
    for name in LASTING:
        check_growth(checks, name, deployment.records(name), began, deployment.seconds)
    checks.note(f"{lines.total()} log lines, of which the most frequent are:")
    for line, count in lines.most_common(10):
        checks.note(f"{count:6} {line}")
