"""Watches many sockets at once, and records how soon the server closes each."""

from __future__ import annotations

import selectors
import socket
import time
from collections.abc import Callable

READ_BYTES = 4096


def source(number: int) -> str:
    """Return the loopback source address with this number; it is never 127.0.0.1."""
    return f"127.0.{1 + number // 250}.{1 + number % 250}"


class SocketGroup:
    """Open sockets. `ages_s` collects how long each had been watched when the server closed it."""

    def __init__(self) -> None:
        self._selector = selectors.DefaultSelector()
        self.ages_s: list[float] = []

    def add(self, sock: socket.socket) -> None:
        sock.setblocking(False)
        self._selector.register(sock, selectors.EVENT_READ, time.monotonic())
        # Opening all sockets can take longer than the server's timeout for the first ones.
        self._poll(0)

    def sockets(self) -> list[socket.socket]:
        """Return the sockets that the server has not closed yet."""
        found = [key.fileobj for key in self._selector.get_map().values()]
        return [sock for sock in found if isinstance(sock, socket.socket)]

    def wait(self, seconds: float, tick: Callable[[int], None] | None = None) -> None:
        """Wait up to ``seconds`` until all sockets are closed; call ``tick(n)`` at second n."""
        begin, ticks = time.monotonic(), 0
        while self._selector.get_map() and time.monotonic() - begin < seconds:
            due = begin + ticks + 1 - time.monotonic()
            if due <= 0:
                ticks += 1
                if tick is not None:
                    tick(ticks)
                continue
            self._poll(due)

    def _poll(self, seconds: float) -> None:
        for key, _ in self._selector.select(seconds):
            self._read(key)

    def _read(self, key: selectors.SelectorKey) -> None:
        sock = key.fileobj
        assert isinstance(sock, socket.socket)
        try:
            data = sock.recv(READ_BYTES)
        except OSError:
            data = b""
        if not data:
            self.ages_s.append(time.monotonic() - key.data)
            self._selector.unregister(sock)
            sock.close()

    def close(self) -> None:
        """Close the sockets that the server has not closed."""
        for sock in self.sockets():
            self._selector.unregister(sock)
            sock.close()
