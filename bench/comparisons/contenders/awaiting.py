"""Measures request/reply calls for the compared transports that run on asyncio."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from functools import partial

from comparisons.contenders import protocol
from comparisons.contenders.protocol import EVERY_WORK, Config, Sample
from comparisons.windows import Phase, repeat


async def measure_calls(config: Config, call: Callable[[bytes], Awaitable[object]]) -> Sample:
    """Measure `call` in a closed loop, from as many tasks as the workload has callers."""
    return await measure_callers(config, [call] * EVERY_WORK[config.work].callers)


async def measure_callers(
    config: Config, calls: Sequence[Callable[[bytes], Awaitable[object]]]
) -> Sample:
    """Measure a closed loop with one task for each function in `calls`."""
    payload = bytes(EVERY_WORK[config.work].payload_bytes)

    async def run(phase: Phase) -> None:
        await asyncio.gather(*(repeat(partial(call, payload), phase) for call in calls))

    return await protocol.measure_calls(config, run)
