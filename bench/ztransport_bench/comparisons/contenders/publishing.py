"""Measures a broker between one publisher and one subscriber, which share the client's process."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial

from ztransport_bench.comparisons.contenders.protocol import (
    EVERY_WORK,
    LONE,
    Config,
    Sample,
    measure_calls,
)
from ztransport_bench.comparisons.windows import repeat

BURST = 2_048
"""The messages that are published before the publisher waits for the subscriber to have them all.
Core NATS would drop messages if its subscriber fell behind without a bound.
"""

Job = Callable[[], Awaitable[None]]


async def measure_publishing(
    config: Config,
    publish: Callable[[bytes], Awaitable[object]],
    receive: Callable[[int], Awaitable[None]],
    together: Callable[[list[Job]], Awaitable[object]],
) -> Sample:
    """Measure messages from ``publish(payload)`` until ``receive(count)`` has read them."""
    work = EVERY_WORK[config.work]
    payload = bytes(work.payload_bytes)

    async def lone() -> None:
        await publish(payload)
        await receive(1)

    async def publisher() -> None:
        for _ in range(BURST // work.callers):
            await publish(payload)

    if config.work == LONE:
        return await measure_calls(config, partial(repeat, lone))
    jobs: list[Job] = [partial(receive, BURST), *[publisher] * work.callers]
    return await measure_calls(config, partial(repeat, partial(together, jobs)), BURST)
