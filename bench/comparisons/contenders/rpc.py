"""A server on asyncio's Protocol API that does for each request what ztransport does.

It has subjects, error replies, limits, cancelling and deadlines. A subject travels as a number, as
it does in ZT/1 after its first use.
"""

from __future__ import annotations

import asyncio
import struct
from collections.abc import Mapping
from typing import cast

from comparisons.contenders.asyncio_protocol import Reader
from comparisons.contenders.waiting import Handler

HEADER = struct.Struct("!IQHI")
"""The payload's length, the call's id, a subject or a status, and a request's timeout in ms."""
HEADER_BYTES = HEADER.size
CANCEL = 0xFFFF
"""The subject of a frame that cancels the call with its id."""
OK, FAILED, NO_HANDLER, OVERLOADED, EXPIRED = range(5)
MESSAGE_BYTES_MAX = 4 << 20
CALLS_MAX = 1_024


def frame(identity: int, code: int, payload: bytes = b"", timeout_ms: int = 0) -> bytes:
    """Encode a request, whose `code` is its subject, or a reply, whose `code` is its status."""
    return HEADER.pack(len(payload), identity, code, timeout_ms) + payload


class Framed(Reader):
    """One side of a connection, which it closes if a message is too large."""

    _rest = b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.Transport", transport)

    def _take(self, identity: int, code: int, timeout_ms: int, payload: bytes) -> None:
        raise NotImplementedError

    def _receive(self, data: bytes) -> None:
        data = self._rest + data if self._rest else data
        position, size, unpack, take = 0, len(data), HEADER.unpack_from, self._take
        while (begin := position + HEADER_BYTES) <= size:
            length, identity, code, timeout_ms = unpack(data, position)
            if length > MESSAGE_BYTES_MAX:
                self.transport.abort()
                return
            if (end := begin + length) > size:
                break
            take(identity, code, timeout_ms, data[begin:end])
            position = end
        self._rest = data[position:]


class Server(Framed):
    """Starts a task and a timer for each request. Replies of one loop iteration share a write."""

    def __init__(self, handlers: Mapping[int, Handler]) -> None:
        self._handlers = handlers
        self._loop = asyncio.get_running_loop()
        self._running: dict[int, tuple[asyncio.Task[None], asyncio.TimerHandle]] = {}
        self._out: list[bytes] = []

    def connection_lost(self, _error: Exception | None) -> None:
        for identity in list(self._running):
            self._cancel(identity)

    def pause_writing(self) -> None:
        self.transport.pause_reading()

    def resume_writing(self) -> None:
        self.transport.resume_reading()

    def _take(self, identity: int, code: int, timeout_ms: int, payload: bytes) -> None:
        running = self._running
        if code == CANCEL:
            self._cancel(identity)
        elif identity in running:
            self.transport.abort()
        elif (handler := self._handlers.get(code)) is None:
            self._reply(identity, NO_HANDLER, b"")
        elif len(running) >= CALLS_MAX:
            self._reply(identity, OVERLOADED, b"")
        else:
            running[identity] = (
                self._loop.create_task(self._answer(identity, handler, payload)),
                self._loop.call_later(timeout_ms / 1e3, self._expire, identity),
            )

    async def _answer(self, identity: int, handler: Handler, payload: bytes) -> None:
        try:
            status, reply = OK, await handler(payload)
        except Exception as error:
            status, reply = FAILED, repr(error).encode()
        # The call is gone if its handler has ignored a cancellation.
        if call := self._running.pop(identity, None):
            call[1].cancel()
            self._reply(identity, status, reply)

    def _expire(self, identity: int) -> None:
        self._cancel(identity)
        self._reply(identity, EXPIRED, b"")

    def _cancel(self, identity: int) -> None:
        for part in self._running.pop(identity, ()):
            part.cancel()

    def _reply(self, identity: int, status: int, payload: bytes) -> None:
        header = HEADER.pack(len(payload), identity, status, 0)
        if not self._out:
            if not self._running:  # Waiting for other replies would cost a loop iteration.
                self.transport.write(header + payload)
                return
            self._loop.call_soon(self._flush)
        self._out += (header, payload)

    def _flush(self) -> None:
        self.transport.write(b"".join(self._out))
        self._out.clear()
