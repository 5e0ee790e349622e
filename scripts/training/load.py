"""What all kinds of work share: payloads, the nodes' settings, and the event loops."""

from __future__ import annotations

import asyncio
import functools
import itertools
import random
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from typing import Any

import trio

import ztransport as zt

SMALL = [bytes(round(random.Random(seed).lognormvariate(5, 1))) + b"." for seed in range(97)]
LARGE = [bytes(size) for size in (3_000, 9_000, 40_000, 150_000, 700_000)]
METADATA = {"tenant": b"north", "request-id": b"0123456789abcdef"}
CALLS = 2_000
"""How often a single call or message is repeated."""
BATCHES = 60
"""How often a batch, a large message or a connection is repeated."""

Work = Callable[[], Awaitable[object]]


def settings(folder: Path, name: str, security: str) -> dict[str, Any]:
    """Return the arguments of `open_node` for one side. Frequent pings train the timers."""
    tls = zt.TLSConfig(
        certificate_chain_path=folder / "node.chain.pem",
        private_key_path=folder / "node.key.pem",
        trust=(folder / "ca.pem",),
    )
    return {
        "cluster": "training",
        "node_id": name,
        "tls": tls if security == "tls" else None,
        "limits": zt.Limits(ping_interval_ms=200, liveness_timeout_ms=120_000),
        "handler_budget_ms": 60_000,
    }


def payloads(count: int = CALLS) -> Iterator[bytes]:
    """Yield ``count`` small payloads."""
    return itertools.islice(itertools.cycle(SMALL), count)


def calls(call: Callable[..., Awaitable[object]], subject: str, sizes: list[bytes] = SMALL) -> Work:
    """Return a work that makes one call, with the next payload of ``sizes``."""
    following = itertools.cycle(sizes)
    return lambda: call(subject, next(following))


class Loop:
    """What the load needs of Trio or asyncio."""

    def __init__(self, name: str) -> None:
        self.is_trio = name == "trio"
        self.sleep: Callable[[float], Awaitable[None]] = (
            trio.sleep if self.is_trio else asyncio.sleep
        )

    def run(self, main: Callable[[], Any]) -> None:
        """Run the program."""
        trio.run(main) if self.is_trio else asyncio.run(main())

    async def together(self, works: list[Work]) -> None:
        """Run each work once, concurrently."""
        if not self.is_trio:
            await asyncio.gather(*(work() for work in works))
            return
        async with trio.open_nursery() as nursery:
            for work in works:
                nursery.start_soon(work)

    async def repeat(self, works: list[Work], times: int = CALLS) -> None:
        """Run the works concurrently, for about ``times`` repetitions in all."""

        async def again(work: Work) -> None:
            for _ in range(max(1, times // len(works))):
                await work()

        await self.together([functools.partial(again, work) for work in works])

    async def alone_and_together(self, work: Work) -> None:
        """Repeat a work with one in flight, and with many."""
        await self.repeat([work])
        await self.repeat([work] * 24, 2 * CALLS)
