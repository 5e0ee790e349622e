"""A thread for calls that are usually brief, and for which Trio's loop therefore waits."""

from __future__ import annotations

import threading
from collections.abc import Callable
from queue import Empty, SimpleQueue
from typing import Final, Self

import trio

from ztransport._backends.trio import _sharer
from ztransport._backends.trio_threads import Threads

BLOCK_SECONDS: Final = 0.02
"""How long the loop blocks for a call. Competing for the GIL instead doubles the CPU time."""

_threads: Final = Threads("waited")


class WaitedThread:
    """Runs one call at a time. The thread starts with the first call, and ends with the block."""

    def __init__(self, name: str) -> None:
        self._calls: SimpleQueue[Callable[[], None] | None] = SimpleQueue()
        self._errors: SimpleQueue[Exception | None] = SimpleQueue()
        self._thread = threading.Thread(target=self._work, name=f"ztransport {name}", daemon=True)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._calls.put(None)

    async def run(self, call: Callable[[], None]) -> None:
        """Complete a call, even if cancelled. After `BLOCK_SECONDS`, the loop serves others."""
        if self._thread.ident is None:
            self._thread.start()
        self._calls.put(call)
        try:
            error = self._errors.get(timeout=BLOCK_SECONDS)
        except Empty:
            # A busy loop would keep the GIL from the thread for seconds.
            with _sharer().waiting(), trio.CancelScope(shield=True):
                error = await _threads.run(self._errors.get)
        if error is not None:
            raise error

    def _work(self) -> None:
        while (call := self._calls.get()) is not None:
            try:
                call()
            except Exception as error:
                self._errors.put(error)
            else:
                self._errors.put(None)
