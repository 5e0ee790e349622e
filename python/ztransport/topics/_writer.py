"""The thread that commits to the disk, so that a slow sync does not stop the event loop."""

from __future__ import annotations

import threading
from collections.abc import Callable
from queue import Empty, SimpleQueue
from typing import Final, Self

import trio

from ztransport._backends.trio import _sharer
from ztransport._backends.trio_threads import Threads

_BLOCK_SECONDS: Final = 0.02
"""How long the loop blocks for a commit. Competing for the GIL instead doubles the CPU time."""

_threads: Final = Threads("store")


class Writer:
    """Runs one call at a time. Its thread starts with the first, and ends with the block."""

    def __init__(self) -> None:
        self._calls: SimpleQueue[Callable[[], None] | None] = SimpleQueue()
        self._errors: SimpleQueue[Exception | None] = SimpleQueue()
        self._thread = threading.Thread(target=self._work, name="ztransport store", daemon=True)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._calls.put(None)

    def run_briefly(self, call: Callable[[], None]) -> bool:
        """Begin a call, and return whether it has ended promptly. If not, await `finish`."""
        if self._thread.ident is None:
            self._thread.start()
        self._calls.put(call)
        try:
            error = self._errors.get(timeout=_BLOCK_SECONDS)
        except Empty:
            return False
        if error is not None:
            raise error
        return True

    async def finish(self) -> None:
        """Wait for the running call, even if cancelled, while the loop serves others."""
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
