"""One HTTP/2 connection to an upstream, and the calls on it."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Final, TypeAlias

import trio
from trio.lowlevel import (
    Abort,
    ParkingLot,
    Task,
    current_task,
    reschedule,
    wait_readable,
    wait_task_rescheduled,
    wait_writable,
)

from ztransport._errors import Rejected, TLSError

if TYPE_CHECKING:
    import socket
    from collections.abc import Callable, Sequence

    from ztransport._ztransport import GrpcClient, TlsFilter

Pairs: TypeAlias = list[tuple[str, bytes]]

End: TypeAlias = tuple[int, str, Pairs | None]
"""A status code, its text and the trailers; these are `None` if the upstream sent no status."""

Progress: TypeAlias = tuple[Pairs | None, list[bytes], End | None]
"""The next part of a response: headers, messages and its end."""

READ_BYTES: Final = 64 * 1024

TICK_SECONDS: Final = 0.5
"""Silence is counted in ticks, so that a stall of this process is not held against upstreams."""

PROBE_TICKS: Final = 2
"""Silence after which the upstream is probed."""

STALLED_TICKS: Final = 8
"""Silence after which it gets no new calls."""


class Connection:
    """Moves bytes between a non-blocking socket and the client codec.

    Trio's streams would add several loop iterations to each call.
    """

    def __init__(
        self, address: str, sock: socket.socket, tls: TlsFilter | None, client: GrpcClient
    ) -> None:
        self.address, self.tls, self.client = address, tls, client
        self._socket = sock
        self._unsent = b""
        self.calls: dict[int, UpstreamCall] = {}
        self.on_change: Callable[[], None] = lambda: None
        """Called when `is_open` or `is_stalled` may have changed."""
        self.on_capacity: Callable[[], object] = lambda: None
        """Called when a call has ended."""
        self._writer = ParkingLot()
        self._silent_ticks = 0
        self._was_open = True
        self._scope = trio.CancelScope()

    @property
    def is_open(self) -> bool:
        """Whether it has neither ended nor received GOAWAY."""
        return self.client.state == "open"

    @property
    def is_stalled(self) -> bool:
        """Whether the upstream has not answered a probe."""
        return self._silent_ticks >= STALLED_TICKS

    def start(
        self, method: str, metadata: Sequence[tuple[str, bytes]], timeout: float | None
    ) -> UpstreamCall:
        """Start a call, which the caller must close. Raises `Rejected` if nothing was sent."""
        number, refusal = self.client.start(method, metadata, timeout)
        self.flush_soon()
        if refusal is not None:
            raise Rejected(refusal[0], f"upstream {self.address}: {refusal[1]}")
        call = self.calls[number] = UpstreamCall(self, number)
        return call

    def flush_soon(self) -> None:
        """Write what the codec has, together with what other tasks add until then."""
        if self._writer:
            self._writer.unpark_all()

    def abort(self) -> None:
        """Make `run` return."""
        self._scope.cancel()

    async def run(self, silence_seconds_max: float) -> None:
        """Serve the connection until it ends, and close it."""
        try:
            with self._scope:
                async with trio.open_nursery() as tasks:
                    tasks.start_soon(self._read)
                    tasks.start_soon(self._write)
                    await self._watch(silence_seconds_max)
                    self.abort()
        finally:
            self.client.close()
            for call in self.calls.values():
                call.wake()
            self.on_change()
            self._socket.close()

    async def _read(self) -> None:
        with suppress(OSError, TLSError):
            while self.client.state != "closed":
                await wait_readable(self._socket)
                try:
                    data = self._socket.recv(READ_BYTES)
                except BlockingIOError:
                    continue
                if not data:
                    break
                self._receive(data if self.tls is None else self.tls.open(data))
        self.abort()

    def _receive(self, data: bytes) -> None:
        was_stalled, self._silent_ticks = self.is_stalled, 0
        self.client.receive(data)
        if self._writer and (output := self.client.output()):  # mostly there is none
            self._unsent = output
            self.flush_soon()
        self._dispatch()
        if was_stalled:
            self.on_change()

    async def _write(self) -> None:
        # After a failed write the reader goes on: responses may still wait in the socket.
        with suppress(OSError, TLSError):
            while (data := self._unsent or self.client.output()) or self.client.state != "closed":
                self._unsent = b""
                self._dispatch()
                await (self._send(data) if data else self._writer.park())
            self.abort()

    async def _send(self, data: bytes) -> None:
        if self.tls is not None:
            self.tls.seal(data)
            data = self.tls.output()
        rest = memoryview(data)
        while rest:
            try:
                rest = rest[self._socket.send(rest) :]
            except BlockingIOError:
                await wait_writable(self._socket)

    def _dispatch(self) -> None:
        for number in self.client.take_woken():
            if (call := self.calls.get(number)) is not None:
                call.wake()
        if self._was_open and not self.is_open:
            self._was_open = False
            self.on_change()

    async def _watch(self, silence_seconds_max: float) -> None:
        while (self._silent_ticks - PROBE_TICKS) * TICK_SECONDS < silence_seconds_max:
            await trio.sleep(TICK_SECONDS)
            if not self.is_open and not self.calls:
                return
            self._silent_ticks += 1
            if self._silent_ticks >= PROBE_TICKS:
                self.client.probe()
                self.flush_soon()
            if self._silent_ticks == STALLED_TICKS:
                self.on_change()


def _has_trailers(end: End | None) -> bool:
    return end is not None and end[2] is not None


class UpstreamCall:
    """One call. One task may send while another receives."""

    __slots__ = ("_client", "_has_ended", "_is_sent", "_number", "_waiting", "connection")

    def __init__(self, connection: Connection, number: int) -> None:
        self.connection = connection
        self._client, self._number = connection.client, number
        self._waiting: list[Task] = []  # cheaper than a ParkingLot for each call
        self._is_sent = self._has_ended = False

    def wake(self) -> None:
        """Let its tasks look at it again."""
        while self._waiting:
            reschedule(self._waiting.pop())

    async def _park(self) -> None:
        def abort(_: object) -> Abort:
            self._waiting.remove(task)
            return Abort.SUCCEEDED

        self._waiting.append(task := current_task())
        await wait_task_rescheduled(abort)

    def send(self, message: bytes | None, *, is_last: bool) -> None:
        """Queue a message, the end of the request, or both."""
        self._client.send(self._number, message, is_last)
        self._is_sent = is_last
        self.connection.flush_soon()

    async def wait_writable(self) -> None:
        """Wait until the upstream has credit for more; for ever if it has ended the call."""
        while not self._client.is_writable(self._number):
            await self._park()

    def receive_nowait(self) -> Progress | None:
        """Return what has arrived, if anything."""
        return self._client.take(self._number)

    async def receive(self) -> Progress:
        """Return the next part of the response."""
        while True:
            progress = self._client.take(self._number)
            self._has_ended = progress is not None and _has_trailers(progress[2])
            if not self._has_ended:
                self.connection.flush_soon()  # the credit for what was taken
            if progress is not None:
                return progress
            await self._park()

    def close(self) -> None:
        """Free the call, and cancel it at the upstream unless it has ended."""
        connection = self.connection
        self._client.forget(self._number)
        del connection.calls[self._number]
        if not (self._has_ended and self._is_sent):
            connection.flush_soon()  # the cancellation
        connection.on_capacity()
