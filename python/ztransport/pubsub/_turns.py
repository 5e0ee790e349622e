"""Lets the tasks that share a subscriber wait for messages one at a time."""

from __future__ import annotations

from collections import deque

from ztransport._ztransport import Engine, Notifier


class Turns:
    """A lock for Trio or asyncio, which can be acquired without a function call while it is free.

    To acquire it, call `wait` for as long as `is_taken` is true, and then set `is_taken`. A release
    wakes only one task, so a message costs the same with any number of idle workers.
    """

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._waiting: deque[Notifier] = deque()
        self.is_taken = False

    async def wait(self) -> None:
        """Wait until `release` wakes this task. The caller must then check `is_taken` again."""
        self._waiting.append(released := Notifier(self._engine))
        try:
            await released.wait()
        except BaseException:
            self._waiting.remove(released)
            if not self.is_taken:  # The release may have been meant for this task.
                self.release()
            raise
        self._waiting.remove(released)

    def release(self) -> None:
        """Free the lock, and wake the task that has waited longest."""
        self.is_taken = False
        if self._waiting:
            self._waiting[0].notify()
