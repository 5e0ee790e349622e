"""Measures a broker between one publisher and one subscriber, which share the client's process."""

from __future__ import annotations

import itertools
import time
from collections.abc import Awaitable, Callable
from functools import partial

from comparisons.contenders.protocol import (
    EVERY_WORK,
    ONE_AT_A_TIME,
    STREAMED,
    WITH_PAUSES,
    Config,
    Sample,
    measure_calls,
)
from comparisons.windows import repeat

BURST = 2_048
"""The messages that are published before the publisher waits for the subscriber to have them all.
Core NATS would drop messages if its subscriber fell behind without a bound.
"""

_WARM_UP_BURSTS = 64
"""The heap of nats-server grows during about 30 bursts on a stream, and its page faults would count
as the cost of messages. A warm-up by time would end too soon, because its client is slow.
"""

PAUSE_S = 0.001
"""The pause after each message of a spaced workload, in which the servers go to sleep."""

Job = Callable[[], Awaitable[None]]
Publish = Callable[[bytes], Awaitable[object]]


def in_turn(routes: list[Publish]) -> Publish:
    """Return a function that publishes each message by the next of `routes`."""
    next_route = itertools.cycle(routes).__next__
    return lambda payload: next_route()(payload)


async def measure_publishing(
    config: Config,
    publish: Publish,
    receive: Callable[[int], Awaitable[None]],
    together: Callable[[list[Job]], Awaitable[object]],
) -> Sample:
    """Measure messages from ``publish(payload)`` until ``receive(count)`` has read them."""
    work = EVERY_WORK[config.work]
    payload = bytes(work.payload_bytes)

    async def lone() -> None:
        await publish(payload)
        await receive(1)

    async def spaced() -> None:
        await lone()
        time.sleep(PAUSE_S)  # noqa: ASYNC251 - each event loop would round the time differently

    async def publisher() -> None:
        for _ in range(BURST // work.callers):
            await publish(payload)

    if config.work in ONE_AT_A_TIME:
        return await measure_calls(config, partial(repeat, lone))
    if config.work in WITH_PAUSES:
        return await measure_calls(config, partial(repeat, spaced))
    jobs: list[Job] = [partial(receive, BURST), *[publisher] * work.callers]
    if config.work == STREAMED:
        for _ in range(_WARM_UP_BURSTS):
            await together(jobs)
    return await measure_calls(config, partial(repeat, partial(together, jobs)), BURST)
