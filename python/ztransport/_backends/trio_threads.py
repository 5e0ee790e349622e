"""Runs the library's blocking calls under Trio, apart from those of the program."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, TypeVar, TypeVarTuple

import trio
from trio.lowlevel import RunVar

from ztransport._backends.gil import Claim

if TYPE_CHECKING:
    from collections.abc import Callable

Arguments = TypeVarTuple("Arguments")
Result = TypeVar("Result")

THREADS_MAX: Final = 40
"""Limit of each `Threads` in one Trio run, unless the program has raised Trio's default limiter
above it. An abandoned call counts until it returns.
"""


class Threads:
    """The threads for one kind of work.

    With Trio's default limiter, a call would wait behind all of the program's ``to_thread`` jobs.
    Each kind has a limiter of its own, so that a hung server or disk delays no other kind.
    """

    def __init__(self, name: str) -> None:
        self._limiter: RunVar[trio.CapacityLimiter | None] = RunVar(name, None)

    async def run(
        self,
        function: Callable[[*Arguments], Result],
        *arguments: *Arguments,
        abandon_on_cancel: bool = False,
    ) -> Result:
        """Call a function as `trio.to_thread.run_sync` does."""
        limiter = self._limiter.get()
        if limiter is None:
            limiter = trio.CapacityLimiter(THREADS_MAX)
            self._limiter.set(limiter)
        default = trio.to_thread.current_default_thread_limiter()
        limiter.total_tokens = max(THREADS_MAX, default.total_tokens)
        with Claim():
            return await trio.to_thread.run_sync(
                function, *arguments, abandon_on_cancel=abandon_on_cancel, limiter=limiter
            )
