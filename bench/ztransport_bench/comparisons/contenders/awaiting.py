"""Windows for contenders that run on asyncio."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial

from ztransport_bench.comparisons.contenders import protocol
from ztransport_bench.comparisons.contenders.protocol import EVERY_WORK, Config, Sample
from ztransport_bench.comparisons.windows import Phase, repeat


async def measure_calls(config: Config, call: Callable[[bytes], Awaitable[object]]) -> Sample:
    """Measure as many tasks as the work has callers."""
    work = EVERY_WORK[config.work]
    asked = partial(call, bytes(work.payload_bytes))

    async def run(stretch: Phase) -> None:
        await asyncio.gather(*(repeat(asked, stretch) for _ in range(work.callers)))

    return await protocol.measure_calls(config, run)
