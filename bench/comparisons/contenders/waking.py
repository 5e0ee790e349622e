"""The load of one request for each wake-up of the server."""

from __future__ import annotations

import itertools
import time
from collections.abc import Awaitable, Callable

from comparisons.contenders.protocol import ALL_WORKS, Config, Sample, measure_calls
from comparisons.windows import Phase

CONNECTIONS = 64
PAUSE_S = 0.0004
"""The pause after each reply. It outlasts ztransport's busy polling, so every server sleeps."""

Call = Callable[[bytes], Awaitable[object]]


async def measure(config: Config, connect: Callable[[], Awaitable[Call]]) -> Sample:
    """Send one request at a time, on each connection in turn. Latencies leave out the pauses."""
    payload, clock = bytes(ALL_WORKS[config.work].payload_bytes), time.perf_counter_ns
    calls = [await connect() for _ in range(CONNECTIONS)]
    # A first request costs more, and the warm-up is too short to reach every connection.
    for call in calls:
        await call(payload)
    turns = itertools.cycle(calls)

    async def run(phase: Phase) -> None:
        while (begin := clock()) < phase.end_ns:
            await next(turns)(payload)
            phase.latencies_ns.append(clock() - begin)
            time.sleep(PAUSE_S)  # noqa: ASYNC251 - each event loop would round the time differently

    return await measure_calls(config, run)
