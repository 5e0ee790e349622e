"""ztransport under Trio."""

from collections.abc import Awaitable, Callable
from typing import Any

import trio

from comparisons.contenders.trio_database import TrioDatabase
from comparisons.contenders.zt_face import FaceContender, Job


class TrioFace:
    """Runs the ztransport contender on Trio."""

    sleep = staticmethod(trio.sleep)
    database = TrioDatabase

    def run(self, main: Callable[[], Awaitable[Any]]) -> Any:
        return trio.run(main)

    async def together(self, jobs: list[Job]) -> None:
        async with trio.open_nursery() as nursery:
            for job in jobs:
                nursery.start_soon(job)


CONTENDER = FaceContender(TrioFace(), has_broker=True)
