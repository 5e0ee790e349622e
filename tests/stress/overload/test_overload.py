"""A hundred senders offer a receiver ten times what it can take, on default limits.

The receivers are slow because they wait. After the overload they stop waiting and catch up.
"""

import asyncio
import logging
import threading
import time
from collections import deque
from contextlib import ExitStack

import psutil
import pytest

import ztransport as zt
import ztransport.sync
from tests.support import children
from tests.support.checks import markdown
from tests.support.tiers import parts

KIB, MIB = 1 << 10, 1 << 20
SENDERS = 100
CAPACITY = 500
"""The messages per second that a receiver takes, `AT_ONCE` at a time."""
AT_ONCE = 16
OFFERS_PER_SECOND = 10
STALL_SECONDS = 10
"""What a receiver has not handled when it makes no progress for this long is lost."""

PAYLOAD_BYTES = {
    "def": 4 * KIB,
    "async_def": 16,  # so small that the senders' credit exceeds the pool of handler tasks
    "threads": 4 * KIB,
    "subscription": 4 * KIB,
    "stream": 4 * KIB,
    "forward": 4 * KIB,
}

# The bounds of docs/reference/limits.md. A window grows by at most what the receiver has read.
FIRST_WINDOW_BYTES = 256 * KIB
OWN_BYTES = {"async_def": 65_536 * 4 * KIB, "subscription": 64 * MIB, "forward": 64 * MIB}
ALLOCATOR_BYTES = 16 * MIB

NODE = {"cluster": "overload", "tls": None, "idle": "sleep"}


class Receiver:
    """Runs in a child process. It reports over the pipe, where a message also ends its slowness."""

    def __init__(self, pipe):
        self.pipe, self.handled, self.is_slow = pipe, [], True
        self.database = asyncio.Semaphore(AT_ONCE)

    def block(self, seconds):
        if self.is_slow:
            time.sleep(seconds)
        self.handled.append(None)

    async def store(self, _):
        async with self.database:
            if self.is_slow:
                await asyncio.sleep(AT_ONCE / CAPACITY)
        self.handled.append(None)

    async def store_all(self, messages):
        async for message in messages:
            await self.store(message)

    async def read(self, node):
        async for _ in node.subscribe("event"):
            self.handled.append(None)
            if self.is_slow and len(self.handled) % AT_ONCE == 0:
                await asyncio.sleep(AT_ONCE / CAPACITY)

    def report(self, node):
        node.handle("ping", lambda _: b"pong")
        self.pipe.send(node.address)

    def answer(self):
        while self.pipe.recv():
            self.pipe.send(len(self.handled))
            self.is_slow = False

    async def serve(self, kind, next_hop):
        async with zt.open_node("127.0.0.1:0", node_id=kind, **NODE) as node:
            if kind == "def":
                node.handle("event", lambda _: self.block(1 / CAPACITY))
            elif kind == "async_def":
                node.handle("event", self.store)
            elif kind == "stream":
                node.handle_stream("event", self.store_all)
            elif kind == "forward":
                onward = await node.connect(next_hop)
                node.handle("event", lambda message: message.forward(onward))
            self.report(node)
            await (self.read(node) if kind == "subscription" else asyncio.Event().wait())


def receive(pipe, kind, next_hop=None):
    logging.disable(logging.WARNING)
    receiver = Receiver(pipe)
    threading.Thread(target=receiver.answer).start()
    if kind == "threads":
        node = zt.sync.open_node("127.0.0.1:0", node_id=kind, handler_threads=AT_ONCE, **NODE)
        node.handle("event", lambda _: receiver.block(AT_ONCE / CAPACITY), ordered=False)
        receiver.report(node)
        threading.Event().wait()
    asyncio.run(receiver.serve(kind, next_hop))


class Load:
    """The senders, and another client that calls throughout."""

    def __init__(self, kind, process, pipe):
        self.kind, self.process, self.pipe = kind, psutil.Process(process.pid), pipe
        self.sent, self.latencies, self.failures, self.memory = 0, [], [], []
        self.is_over = False

    async def offer(self, peer):
        payload, due = bytes(PAYLOAD_BYTES[self.kind]), time.monotonic()
        stream = await peer.open_stream("event") if self.kind == "stream" else None
        while not self.is_over:
            for _ in range(10 * CAPACITY // SENDERS // OFFERS_PER_SECOND):
                await (stream.send(payload) if stream else peer.send("event", payload))
                self.sent += 1
            await asyncio.sleep((due := due + 1 / OFFERS_PER_SECOND) - time.monotonic())
        if stream:
            await stream.acknowledged(stream.sent_count)
            stream.finish()
            stream.close()

    async def call(self, peer):
        while not self.is_over:
            began = time.monotonic()
            try:
                await peer.request("ping", b"")
                self.latencies.append(time.monotonic() - began)
            except zt.Error as error:
                self.failures.append(type(error).__name__)
            await asyncio.sleep(0.1)

    def handled(self):
        self.pipe.send("catch up")
        return self.pipe.recv()

    async def run(self, address, seconds):
        async with zt.open_node(None, node_id="senders", **NODE) as node:
            other, *peers = [await node.connect(address, pool=str(n)) for n in range(SENDERS + 1)]
            async with asyncio.TaskGroup() as tasks:
                for work in [self.call(other), *map(self.offer, peers)]:
                    tasks.create_task(work)
                end = time.monotonic() + seconds
                while time.monotonic() < end:
                    self.memory.append(self.process.memory_info().rss)
                    await asyncio.sleep(0.25)
                self.is_over, self.cpu_seconds = True, sum(self.process.cpu_times()[:2])
                self.handled_in_time = await asyncio.to_thread(self.handled)
            counts = deque([-1], maxlen=STALL_SECONDS)
            while counts[0] < (count := await asyncio.to_thread(self.handled)) < self.sent:
                counts.append(count)
                await asyncio.sleep(1)
            self.disconnected = sum(node.statistics().closed.values())


@pytest.mark.sample("forward")
@pytest.mark.parametrize("kind", parts(PAYLOAD_BYTES))
@pytest.mark.usefixtures("without_logging")
def test_an_overloaded_receiver_slows_its_senders_and_loses_nothing(kind, checks, scale):
    with ExitStack() as processes:
        if kind == "forward":
            _, pipe, next_hop = children.start(processes, receive, "async_def")
            process, _, address = children.start(processes, receive, kind, next_hop)
        else:
            process, pipe, address = children.start(processes, receive, kind)
        load = Load(kind, process, pipe)
        asyncio.run(load.run(address, scale(1, 20)))
        lost = load.sent - load.handled()
    growth = (max(load.memory) - load.memory[0]) / MIB
    windows = SENDERS * FIRST_WINDOW_BYTES + load.handled_in_time * PAYLOAD_BYTES[kind]
    bound = (windows + OWN_BYTES.get(kind, 0) + ALLOCATOR_BYTES) / MIB
    checks.exactly("messages lost", lost, 0)
    checks.exactly("peers disconnected", load.disconnected, 0)
    checks.exactly("failed calls of another client", load.failures, [])
    checks.at_most("growth of the receiver's memory", growth, bound, "MiB")
    row = {
        "Receiver": kind,
        "Handled meanwhile": f"{load.handled_in_time:,}",
        "CPU, s": f"{load.cpu_seconds:.1f}",
        "Sent": f"{load.sent:,}",
        "Lost": lost,
        "Disconnected": load.disconnected,
        "Memory, MiB": f"{growth:.0f} of {bound:.0f}",
        "Other calls answered": f"{len(load.latencies)} of {len(load.latencies + load.failures)}",
        "Slowest, ms": f"{1_000 * max(load.latencies, default=0):,.0f}",
    }
    checks.note("\n" + markdown(list(row), list(row.values())))
