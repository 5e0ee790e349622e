"""Lets the tasks that share a subscriber wait for messages one at a time."""

from __future__ import annotations

from collections import OrderedDict

from ztransport._ztransport import Engine, Notifier


class Turns:
    """A lock for Trio or asyncio, which can be acquired without a function call while it is free.

    To acquire it, call `wait` for as long as `is_taken` is true, and then set `is_taken`. A release
    wakes only one task, so a message costs the same with any number of idle workers.
    """

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._waiting: OrderedDict[Notifier, None] = OrderedDict()
        self.is_taken = False

    async def wait(self) -> None:
        """Wait until `release` wakes this task. The caller must then check `is_taken` again."""
        released = Notifier(self._engine)
        self._waiting[released] = None
        try:
            await released.wait()
        except BaseException:
            del self._waiting[released]
            if not self.is_taken:  # The release may have been meant for this task.
                self.release()
            raise
        del self._waiting[released]

    def release(self) -> None:
        """Free the lock, and wake the task that has waited longest."""
        self.is_taken = False
        if self._waiting:
            next(iter(self._waiting)).notify()
