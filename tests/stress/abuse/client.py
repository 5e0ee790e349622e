"""Well-behaved client processes, driven by JSON lines on standard input.

The `control` client calls the server continuously during an attack, and reports its latencies and
errors since the previous command. The `churn` client opens and closes as many connections as each
command names.
"""

from __future__ import annotations

import json
import os
import sys
import time
from collections import Counter
from dataclasses import dataclass, field
from typing import Any

import trio

import ztransport as zt
from tests.stress.abuse.server import commands, print_json

PAYLOAD = bytes(128)
CALL_TIMEOUT_S = 10.0
PAUSE_AFTER_ERROR_S = 0.01
STEP_NS = 10_000


@dataclass(frozen=True, slots=True)
class Setup:
    """The server that a client process calls, and its load.

    With `interval_s`, each of the `callers` starts a call at that interval. Without it, each calls
    back to back.
    """

    address: str
    cluster: str
    trust: str | None
    core: int
    callers: int = 1
    interval_s: float | None = None
    timeout_s: float = CALL_TIMEOUT_S


@dataclass(slots=True)
class Window:
    """The latencies and errors of a well-behaved client's calls since its previous report."""

    began_ns: int
    latencies: Counter[int] = field(default_factory=Counter)
    """A latency histogram with buckets of `STEP_NS`; sorting every latency would delay calls."""
    errors: Counter[str] = field(default_factory=Counter)
    slowest_error_ns: int = 0

    def add(self, elapsed_ns: int, interval_s: float | None) -> None:
        """Record a reply's latency, and that of the scheduled calls that waiting for it delayed.

        Counting the delayed calls corrects for coordinated omission.
        """
        self.latencies[elapsed_ns // STEP_NS] += 1
        if interval_s is not None:
            pace_ns = int(interval_s * 1e9)
            for late_ns in range(elapsed_ns - pace_ns, 0, -pace_ns):
                self.latencies[late_ns // STEP_NS] += 1

    def fail(self, error: Exception, elapsed_ns: int) -> None:
        """Record a call that failed."""
        self.errors[type(error).__name__] += 1
        self.slowest_error_ns = max(self.slowest_error_ns, elapsed_ns)

    def summary(self) -> dict[str, object]:
        """Return the call count, p99 latency and errors of this window, ready for JSON."""
        calls = self.latencies.total()
        return {
            "calls": calls,
            "seconds": (time.perf_counter_ns() - self.began_ns) / 1e9,
            "p99_ms": self._quantile_ms(calls * 99 // 100) if calls else None,
            "errors": self.errors,
            "slowest_error_s": self.slowest_error_ns / 1e9,
        }

    def _quantile_ms(self, rank: int) -> float:
        for step in sorted(self.latencies):
            rank -= self.latencies[step]
            if rank < 0:
                return (step + 1) * STEP_NS / 1e6
        raise AssertionError("the rank is below the count")


class Caller:
    """A well-behaved client's echo requests, whose latencies and errors go into `window`."""

    def __init__(self, setup: Setup) -> None:
        self._setup = setup
        self.window = Window(time.perf_counter_ns())

    def take(self) -> dict[str, object]:
        """Return the summary of the current measurement window, and start a new one."""
        window, self.window = self.window, Window(time.perf_counter_ns())
        return window.summary()

    async def run(self, peer: Any) -> None:
        """Make one call after another until cancelled, at the configured pace if there is one."""
        while True:
            begin = time.perf_counter_ns()
            await self._call(peer, begin)
            if self._setup.interval_s is not None:
                spent = (time.perf_counter_ns() - begin) / 1e9
                await trio.sleep(max(0.0, self._setup.interval_s - spent))

    async def _call(self, peer: Any, begin: int) -> None:
        try:
            await peer.request("echo", PAYLOAD, timeout=self._setup.timeout_s)
        except Exception as error:  # count every exception type, so that an unexpected one shows
            self.window.fail(error, time.perf_counter_ns() - begin)
            await trio.sleep(PAUSE_AFTER_ERROR_S)
        else:
            self.window.add(time.perf_counter_ns() - begin, self._setup.interval_s)


async def _control(setup: Setup, node: Any) -> None:
    caller = Caller(setup)
    peer = await node.connect(setup.address)
    async with trio.open_nursery() as nursery:
        for _ in range(setup.callers):
            nursery.start_soon(caller.run, peer)
        print_json("ready")
        async for _ in commands():
            print_json(caller.take())
        nursery.cancel_scope.cancel()


async def _churn(setup: Setup, node: Any) -> None:
    print_json("ready")
    async for count in commands():
        left = list(range(count))
        begin = time.perf_counter()
        async with trio.open_nursery() as nursery:
            for _ in range(setup.callers):
                nursery.start_soon(_open_and_close, node, setup.address, left)
        tasks = trio.lowlevel.current_statistics().tasks_living
        print_json({"seconds": time.perf_counter() - begin, "tasks": tasks})


async def _open_and_close(node: Any, address: str, left: list[int]) -> None:
    while left:
        left.pop()
        peer = await node.connect(address, pooled=False)
        assert await peer.request("echo", PAYLOAD) == PAYLOAD
        await peer.aclose()


async def _open(role: str, setup: Setup) -> None:
    tls = None if setup.trust is None else zt.TLSConfig(trust=(setup.trust,))
    async with zt.open_node(None, cluster=setup.cluster, node_id=role, tls=tls) as node:
        await {"control": _control, "churn": _churn}[role](setup, node)


def main(role: str, setup: Setup) -> None:
    """Run the `control` or the `churn` client until standard input ends."""
    os.sched_setaffinity(0, {setup.core})
    trio.run(_open, role, setup)


if __name__ == "__main__":
    main(sys.argv[1], Setup(**json.loads(sys.argv[2])))
