"""The ztransport contender on asyncio's default event loop."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

from comparisons.contenders.asyncio_protocol import LoopFactory
from comparisons.contenders.waiting import AsyncioDatabase
from comparisons.contenders.zt_face import FaceContender, Job


class AsyncioFace:
    """Runs the ztransport contender on asyncio, or on the loop that `loop_factory` creates."""

    sleep = staticmethod(asyncio.sleep)
    database = AsyncioDatabase

    def __init__(self, loop_factory: LoopFactory = None) -> None:
        self._loop_factory = loop_factory

    def run(self, main: Callable[[], Awaitable[Any]]) -> Any:
        async def coroutine() -> Any:
            return await main()

        with asyncio.Runner(loop_factory=self._loop_factory) as runner:
            return runner.run(coroutine())

    async def together(self, jobs: list[Job]) -> None:
        await asyncio.gather(*(job() for job in jobs))


CONTENDER = FaceContender(AsyncioFace())
