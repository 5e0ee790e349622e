"""A TCP relay that can record, delay, pause and cut the connections that pass through it.

It runs in a thread of its own, so synchronous, Trio and asyncio code can all use it. It is for
inspection and fault injection; the relay whose speed is measured is `proxies.relay`.
"""

from __future__ import annotations

import asyncio
import socket
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Self

_LOOPBACK = "127.0.0.1"
_READ_BYTES_MAX = 1 << 20
_CONNECT_SECONDS_MAX = 10.0

Recorder = Callable[[bytes], object]


def _no_recorders() -> tuple[Recorder, Recorder]:
    return (lambda _: None), (lambda _: None)


class TcpRelay:
    """Forwards connections from a loopback port to `upstream` until it is closed.

    Assigning to `upstream` redirects new connections. `delay_s` is the latency added in each
    direction. `recorders` is called for each connection and returns two functions, which receive
    the client's and the server's bytes in the relay's thread, before those are forwarded.
    """

    def __init__(
        self,
        upstream: tuple[str, int],
        *,
        port: int = 0,
        delay_s: float = 0.0,
        recorders: Callable[[], tuple[Recorder, Recorder]] = _no_recorders,
    ) -> None:
        self.upstream = upstream
        self._delay_s = delay_s
        self._recorders = recorders
        self._listener = socket.create_server((_LOOPBACK, port))
        self._listener.settimeout(0)
        self.port: int = self._listener.getsockname()[1]
        self.address = f"{_LOOPBACK}:{self.port}"
        self._forwarding = asyncio.Event()
        self._forwarding.set()
        self._loop = asyncio.new_event_loop()
        self._serving = self._loop.create_task(self._serve())
        self._thread = threading.Thread(target=self._run, name="tcp-relay", daemon=True)
        self._thread.start()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def pause(self) -> None:
        """Stop forwarding but keep the connections open, as a network partition would."""
        self._loop.call_soon_threadsafe(self._forwarding.clear)

    def resume(self) -> None:
        """Forward again, starting with the bytes that were held."""
        self._loop.call_soon_threadsafe(self._forwarding.set)

    def close(self) -> None:
        """Stop listening and cut all connections. Closing again does nothing."""
        if not self._loop.is_closed():
            self._loop.call_soon_threadsafe(self._serving.cancel)
            self._thread.join()
            self._loop.close()
            self._listener.close()

    def _run(self) -> None:
        with suppress(asyncio.CancelledError):
            self._loop.run_until_complete(self._serving)

    async def _serve(self) -> None:
        async with asyncio.TaskGroup() as tasks:
            while True:
                client, _ = await self._loop.sock_accept(self._listener)
                tasks.create_task(self._relay(client))

    async def _relay(self, client: socket.socket) -> None:
        try:
            with client, socket.create_connection(self.upstream, _CONNECT_SECONDS_MAX) as server:
                server.settimeout(0)
                from_client, from_server = self._recorders()
                async with asyncio.TaskGroup() as tasks:
                    self._start_copy(tasks, client, server, from_client)
                    self._start_copy(tasks, server, client, from_server)
        except* OSError:
            pass  # One side refused or reset the connection, and the other is now closed too.

    def _start_copy(
        self, tasks: asyncio.TaskGroup, source: socket.socket, sink: socket.socket, record: Recorder
    ) -> None:
        # Delayed bytes are buffered without a bound, or the delay would also limit throughput.
        chunks: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue(0 if self._delay_s else 1)

        async def read() -> None:
            while data := await self._loop.sock_recv(source, _READ_BYTES_MAX):
                record(data)
                await chunks.put((self._loop.time() + self._delay_s, data))
            await chunks.put((self._loop.time() + self._delay_s, b""))

        async def write() -> None:
            while True:
                due, data = await chunks.get()
                await asyncio.sleep(due - self._loop.time())
                await self._forwarding.wait()
                if not data:
                    sink.shutdown(socket.SHUT_WR)
                    return
                await self._loop.sock_sendall(sink, data)

        sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        tasks.create_task(read())
        tasks.create_task(write())
