"""The stand-in for a database driver under Trio."""

from __future__ import annotations

import socket
from collections.abc import Awaitable

import trio


class TrioDatabase:
    """Like `waiting.AsyncioDatabase`."""

    def __init__(self) -> None:
        self._near, self._far = socket.socketpair()
        self._pending: list[trio.Event] = []

    def query(self) -> Awaitable[None]:
        """Begin a query. Those of one loop iteration share a write."""
        if not self._pending:
            self._near.send(b".")
        self._pending.append(result := trio.Event())
        return result.wait()

    async def serve(self) -> None:
        """Complete queries until cancelled."""
        with self._near, self._far:
            while True:
                await trio.lowlevel.wait_readable(self._far)
                self._far.recv(1)
                for result in self._pending:
                    result.set()
                self._pending.clear()
