"""One run of a scenario: its nodes, its calls, the disturbances, and the checks at its end."""

from __future__ import annotations

import functools
import itertools
import os
import random
import re
import socket
import threading
import time
import traceback
from contextlib import ExitStack, asynccontextmanager, contextmanager, suppress
from unittest import mock

import ztransport as zt
from tests.explorer.backends import BACKENDS
from tests.explorer.ledger import Ledger, Tolerance
from tests.support.addresses import own_loopback
from ztransport._base.log import Log

LONG_SECONDS = 600
"""The length of every timeout that a run must not reach. Waiting for one is reported as a hang."""

AGE_SECONDS = 0.04
SLICE_CHECKS = (2, 4, 50)
"""A time slice runs out at one in so many checks; each run chooses one of these."""

TIMEOUTS = ("connect_timeout_ms", "handshake_timeout_ms", "hello_timeout_ms", "write_stall_ms")
LIMITS = {
    **dict.fromkeys([*TIMEOUTS, "liveness_timeout_ms", "retire_timeout_ms"], LONG_SECONDS * 1_000),
    "redial_base_ms": 1,
    "redial_cap_ms": 5,
}
TINY_TASKS = 4
TINY_LIMITS = {
    "message_bytes_max": 64 << 10,
    "connection_bytes_max": 4 << 20,
    "handler_bytes_max": 64 << 10,
    "request_window_count": 64,
    "subject_window_count": 256,
    "stream_window_count": 64,
    "subjects_max": 16,
    "streams_max": 4,
    "pending_calls_max": 4,
    "output_bytes_high": 2,
    "output_bytes_low": 1,
    "handshakes_max": 2,
    "handshakes_per_source_max": 2,
    "grpc_calls_max": 2,
    "grpc_stream_window_bytes": 16 << 10,
}


class Task:
    def __init__(self, run, name, function):
        async def guarded():
            try:
                await function()
            except Exception as error:
                run.trace(traceback.format_exc())
                run.ledger.check(False, f"{self.name} raises {error!r}")

        self.name, self.ended = name.rstrip("0123456789"), run.backend.Event()
        self.cancel = run.backend.spawn(guarded, self.ended.set)


class Block:
    """Holds an ``async with`` block open in a task. A server's block is entered again after it."""

    def __init__(self, run, name, opener, address):
        self._run, self.name, self._opener, self.address = run, name, opener, address
        self.is_server = address is not None
        self.value = self.node = None
        self.waits = {}
        self._leave = run.backend.Event()
        self._is_open = self._is_over = False
        self.supervisor = Task(run, name, self._supervise)

    @property
    def is_settled(self):
        """Whether the block is neither being entered nor being left."""
        return self._is_over or (self._is_open and not self._leave.is_set())

    def watch(self, **waits):
        """Start waits that only the end of this block ends, and that must not begin after it."""
        self.waits |= {wait: self._start(name, wait) for name, wait in waits.items()}

    def _start(self, name, wait):
        async def waiting():
            with suppress(zt.Error):
                await wait()

        return Task(self._run, name, waiting)

    async def _supervise(self):
        while not self._is_over:
            self._holder = Task(self._run, f"the block of {self.name}", self._hold)
            await self._holder.ended.wait()
            while self.waits:
                wait, task = self.waits.popitem()
                await self._run.join(task)
                await self._run.join(self._start(f"{task.name} after the close", wait))
            self._leave = self._run.backend.Event()
            self._is_over = self._run.is_ending or not self.is_server

    async def _hold(self):
        try:
            async with self._opener(self.address) as self.value:
                self.node = (
                    getattr(self.value, "node", self.value) if self.is_server else self.value
                )
                self.address = self.address and self.node.address
                self._is_open = True
                await self._leave.wait()
        finally:
            self._is_open = False
            self._run.trace(f"{self.name} has closed")
            self._run.ledger.stopped(self.node, is_complete=not self._run.is_killed(self.name))

    def close(self):
        self._leave.set()

    def cancel(self):
        self._is_open = False
        self._holder.cancel()

    async def drain(self, timeout):
        run, node, leave = self._run, self.node, self._leave
        if not self._is_open or (not run.is_threaded and node not in run.nodes):
            return
        try:
            is_complete = await node.drain(timeout)
        except zt.Closed:
            # A thread cannot tell whether the node was still open when its call arrived.
            run.ledger.check(run.is_threaded, "a drain that overlaps a close raises Closed")
            return
        run.trace(f"the drain of {self.name} returns {is_complete}")
        run.ledger.stopped(node, is_complete=is_complete)
        may_fail = run.ledger.tolerance is Tolerance.ANY or run.ledger.may_lose
        run.ledger.check(is_complete or may_fail, "a drain returns False needlessly")
        await run.pause(4)
        leave.set()


class Run:
    """What a scenario works with. ``report(kind, text)`` reaches the supervising process."""

    def __init__(self, schedule, report):
        self._schedule, self._report = schedule, report
        self.backend = BACKENDS[schedule.backend]()
        self.is_threaded = schedule.backend == "threads"
        self.is_tiny = schedule.limits == "tiny"
        self.ledger = Ledger(functools.partial(report, "fault"), self.trace)
        self.ledger.has_tiny_limits = self.is_tiny
        self.random = random.Random(schedule.seed)
        self.cleanup = ExitStack()
        self.nodes = set()
        """All open nodes, including those inside gateways and blocking nodes."""
        self.steps, self._counter = 0, None
        self.is_ending = False
        self.disturbances = {}
        self._due = {step: name for name, step in schedule.disturbances}
        self._excuses, self._waits = {}, ["the run hangs"]
        self._is_disturbed = False
        self._disturbing = threading.Lock()
        """Keeps a slow thread from disturbing the end of the run, when servers do not restart."""
        self._blocks, self._tasks, self._readers = [], [], []

    def execute(self, scenario):
        """Run the scenario under the schedule, and check the ledger."""
        construct, close, log_undelivered = zt.Node.__init__, zt.Node._close, Log.undelivered

        def opened(node, **arguments):
            engine = node.engine
            if not self.nodes:
                engine.expire_slices(self._schedule.seed, self.random.choice(SLICE_CHECKS))
                if self.is_tiny:
                    engine._limit_tasks(TINY_TASKS)
            self.nodes.add(node)
            construct(node, **arguments)

        def closing(node):
            if node in self.nodes:
                self.nodes.remove(node)
                self.ledger.count_losses(node.statistics(), node._unread())
            close(node)

        def undelivered(log, subject, count, reason):
            self.ledger.logged_undelivered += count
            log_undelivered(log, subject, count, reason)

        with (
            mock.patch.multiple(zt.Node, __init__=opened, _close=closing),
            mock.patch.object(Log, "undelivered", undelivered),
        ):
            main = functools.partial(self._main, scenario)
            self.backend.run(main, self._step, self._schedule.seed)
        self.ledger.balance()

    async def _main(self, scenario):
        before = self.backend.tasks()
        with self.cleanup:
            await self.join(Task(self, "the scenario", functools.partial(scenario, self)))
            self.is_ending = True
            for block in reversed(self._blocks):
                block.close()
                await self.join(block.supervisor, "closing ")
        for task in self._readers + self._tasks:
            await self.join(task)
        await self.until(lambda: self.ledger.is_idle, "a handler outlives its node")
        for task, name in self.backend.tasks().items():
            if task not in before:
                await self.until(lambda t=task: t not in self.backend.tasks(), f"{name} is left")

    def _step(self):
        if (counter := self._counter) is None:
            return
        self.steps = step = next(counter)
        if name := self._due.get(step):
            with self._disturbing:
                if self._counter is None:
                    return
                self.trace(name.upper())
                self._is_disturbed = True
                self.disturbances[name]()
            if self.is_threaded:
                time.sleep(0.001)  # Let the thread that disturbs run at this point.

    def trace(self, text):
        self._report("trace", f"{self.steps:4} {text}")

    def spawn(self, name, function):
        """Start a task that must end before the nodes are closed."""
        self._tasks.append(task := Task(self, name, function))
        return task

    def start_reader(self, name, function):
        """Start a task that ends when the nodes are closed."""
        self._readers.append(Task(self, name, function))

    async def join(self, task, doing=""):
        with self._waiting(f"{doing}{task.name} hangs"):
            await task.ended.wait()

    async def until(self, condition, fault):
        """Poll until the condition holds. If it never does, the supervisor reports ``fault``."""
        pauses = itertools.chain([0] * 20, [0.001] * 10, [0.005] * 10, itertools.repeat(0.05))
        with self._waiting(fault):
            while not condition():
                await self.backend.sleep(next(pauses))

    @contextmanager
    def _waiting(self, fault):
        """Keep the supervisor informed of the latest wait, which names the fault of a hang."""
        self._waits.append(fault)
        self._report("waits", fault)
        try:
            yield
        finally:
            self._waits.remove(fault)
            self._report("waits", self._waits[-1])

    async def pause(self, steps=2):
        """Let other tasks run, as a handler does that waits for something."""
        for _ in range(steps):
            await self.backend.sleep(0)

    def offer(self, name, action, excuses=Tolerance.ANY):
        """Offer a disturbance, which excuses some failures."""
        self.disturbances[name], self._excuses[name] = action, excuses

    def is_scheduled(self, pattern):
        return any(re.fullmatch(pattern, name) for name in self._schedule.names)

    def is_killed(self, name):
        return self.is_scheduled(f"kill-({name}|all)")

    def settings(self, name):
        """Return the arguments for a node, broker, gateway or edge of this name."""
        limits = LIMITS | (TINY_LIMITS if self.is_tiny else {})
        if self.is_scheduled(f"age-{name}"):
            limits["connection_age_max_ms"] = round(AGE_SECONDS * 1_000)
        settings = {"cluster": "explorer", "node_id": name, "tls": None, "idle": "sleep"}
        if self.is_threaded and self.is_tiny:
            settings |= {"handler_threads": 2, "stream_threads": 2}
        timeout = 0 if self.is_killed(name) else LONG_SECONDS
        return settings | {"limits": zt.Limits(**limits), "drain_timeout": timeout}

    async def hold(self, name, opener, address=None):
        """Hold ``opener(address)`` open. Leaving the block and cancelling it are disturbances."""
        self._blocks.append(block := Block(self, name, opener, address))
        await self.until(lambda: block.is_settled, f"opening {name} hangs")
        excuses = Tolerance.NONE if block.is_server else Tolerance.RETRY_SAFE
        self.offer(f"close-{name}", block.close, excuses)
        if not self.is_threaded:
            self.offer(f"cancel-{name}", block.cancel, excuses)
        return block

    async def service(self, name, opener, *, listens=True, **more):
        """Hold ``opener(address, **settings)`` open. It can also be killed, and aged."""
        opener = functools.partial(opener, **self.settings(name) | more)
        block = await self.hold(name, opener, f"{own_loopback()}:0" if listens else None)
        self.offer(f"kill-{name}", block.close)
        # Stopping the loop makes all connections of this node reach their maximum age at once.
        stop_loop = functools.partial(self.backend.in_loop, lambda: time.sleep(AGE_SECONDS))
        self.offer(f"age-{name}", stop_loop, Tolerance.NONE)
        return block

    async def node(self, name, serve, **more):
        """Hold a node open, set up by ``await serve(run, node)``. It can also be drained."""

        @asynccontextmanager
        async def opener(address, **settings):
            async with self.backend.api.open_node(None, **settings) as node:
                await serve(self, node)
                if address:
                    await node.listen(address)
                yield node

        return await self.drainable(name, opener, **more)

    async def drainable(self, name, opener, **more):
        """Like `service`, for an opener that yields a node, which can also be drained."""

        def drain(timeout):
            return lambda: self.spawn(f"draining {name}", lambda: block.drain(timeout))

        block = await self.service(name, opener, **more)
        self.offer(f"drain-{name}", drain(LONG_SECONDS), self._excuses[f"close-{name}"])
        self.offer(f"expire-{name}", drain(0))
        return block

    async def race(self, calls, *, excuses=Tolerance.NONE, then=None):
        """Run the calls concurrently and disturb them. All must end, and leave nothing open.

        ``excuses`` is what any disturbance of a node excuses: a peer that is not redialled refuses
        further calls, for example. ``then()`` follows the calls, even if one never began.
        """
        self.offer("cut", functools.partial(self.backend.in_loop, self._cut))
        self.offer("kill-all", self._kill_all)
        self._excuses = {name: max(each, excuses) for name, each in self._excuses.items()}
        levels = [self._excuses.get(name, Tolerance.NONE) for name in self._schedule.names]
        self.ledger.tolerance = max([self.ledger.tolerance, *levels])
        start = self.backend.Event()

        async def started(call):
            await start.wait()
            await call()

        async def finish():
            for task in tasks:
                await task.ended.wait()
            then()

        tasks = [self.spawn(name, functools.partial(started, call)) for name, call in calls.items()]
        if then:
            self.spawn("the end of the calls", finish)
        for task in tasks:
            if task.cancel and f"cancel-{task.name}" not in self.disturbances:
                self.offer(f"cancel-{task.name}", task.cancel, Tolerance.NONE)
        self._counter = itertools.count(1)
        start.set()
        await self._settle()

    async def _settle(self):
        for task in self._tasks:
            await self.join(task)
        await self.until(
            lambda: self._is_disturbed or self.ledger.tolerance or not self.ledger.outstanding,
            "a one-way message never arrives",
        )
        with self._disturbing:
            self._counter = None
        for task in self._tasks:
            await self.join(task)
        for block in self._blocks:
            if not block.waits:
                await self.until(lambda b=block: b.is_settled, f"closing {block.name} hangs")
        await self.until(self._is_all_released, "a stream, request or buffer stays in use")

    def _is_all_released(self):
        used = []
        for block in self._blocks:
            with suppress(zt.Error):  # The node or the peer has just ended.
                peers = block.node.peers if hasattr(block.node, "listen") else ()
                used += [each for peer in peers if _is_in_use(each := peer.statistics())]
        return not used or any(block.waits for block in self._blocks)

    def _kill_all(self):
        self.is_ending = True
        for block in self._blocks:
            block.close()

    def _cut(self):
        """Shut down one end of some connections, or of all."""
        chance = self.random.choice([0.3, 1])
        for engine in {node.engine for node in self.nodes}:
            for descriptor in engine.sockets():
                with suppress(OSError), socket.socket(fileno=os.dup(descriptor)) as each:
                    each.getpeername()  # raises for a listener
                    if self.random.random() < chance:
                        each.shutdown(socket.SHUT_RDWR)


def _is_in_use(peer: zt.PeerStatistics):
    calls = peer.pending_calls + peer.requests_in_flight + peer.requests_running
    return calls + peer.streams_open + peer.queue_bytes > 0
