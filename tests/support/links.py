"""A link to a server that can lag, stall or break. Unlike a relay, it drops no bytes."""

import socket
from collections import deque
from contextlib import asynccontextmanager, suppress

import trio

_ENDED = (OSError, trio.BrokenResourceError, trio.ClosedResourceError)


class _Counted(trio.abc.ReceiveStream):
    """A client's side of a connection, which adds to `Link.request_bytes`."""

    def __init__(self, stream, link):
        self._stream, self._link = stream, link

    async def receive_some(self, max_bytes=None):
        data = await self._stream.receive_some(max_bytes)
        self._link.request_bytes += len(data)
        return data

    async def aclose(self):
        await self._stream.aclose()


class Link:
    """Carries connections from `address` to ``server``, and closes them while that is `None`."""

    def __init__(self, address, server):
        self.address, self.server = address, server
        self._flowing, self._connections = trio.Event(), set()
        self._flowing.set()
        self._is_cut, self._forgotten = False, set()
        self.delay = 0.0
        """The seconds that bytes take in each direction. Once it is set, it must stay."""
        self.request_bytes = 0
        """The bytes that it has read from clients."""

    def stall(self):
        """Hold back all bytes, as a frozen server would."""
        if self._flowing.is_set():
            self._flowing = trio.Event()

    def cut(self):
        """End all connections, and each new one."""
        self._is_cut = True
        for connection in self._connections:
            connection.cancel()

    def restore(self):
        """End a stall or a cut."""
        self._is_cut = False
        self._flowing.set()

    def forget(self):
        """Hold back the bytes of the open connections for ever, as a NAT does after its restart."""
        self._forgotten = set(self._connections)

    async def _wait_flowing(self, connection):
        await self._flowing.wait()
        if connection in self._forgotten:
            await trio.sleep_forever()

    async def _carry(self, client):
        if self._is_cut or self.server is None:
            return
        host, port = self.server.rsplit(":", 1)
        with suppress(*_ENDED), trio.CancelScope() as connection:
            self._connections.add(connection)
            async with (
                await trio.open_tcp_stream(host, int(port)) as server,
                trio.open_nursery() as directions,
            ):
                directions.start_soon(self._copy, _Counted(client, self), server, connection)
                await self._copy(server, client, connection)

    async def _copy(self, source, sink, connection):
        with suppress(*_ENDED):
            async for data in source:
                await self._wait_flowing(connection)
                if self.delay:
                    await self._copy_late(data, source, sink, connection)
                else:
                    await sink.send_all(data)
        connection.cancel()

    async def _copy_late(self, data, source, sink, connection):
        async def deliver():
            with suppress(*_ENDED):
                while chunks or data:
                    if not chunks:
                        await arrived.park()
                        continue
                    await trio.sleep_until(chunks[0][0])
                    await self._wait_flowing(connection)
                    # One chunk at a time would take a busy loop seconds after a stall.
                    due = bytearray()
                    while chunks and chunks[0][0] <= trio.current_time():
                        due += chunks.popleft()[1]
                    await sink.send_all(due)
            connection.cancel()

        chunks, arrived = deque(), trio.lowlevel.ParkingLot()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(deliver)
            with suppress(*_ENDED):
                while data:
                    chunks.append((trio.current_time() + self.delay, data))
                    arrived.unpark()
                    data = await source.receive_some()
            data = b""
            arrived.unpark()


@asynccontextmanager
async def linked(server=None, path=None):
    """Yield a `Link` on loopback, or on a Unix socket at ``path``."""
    if path is None:
        (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
        link = Link(f"127.0.0.1:{listener.socket.getsockname()[1]}", server)
    else:
        bound = socket.create_server(str(path), family=socket.AF_UNIX)
        listener = trio.SocketListener(trio.socket.from_stdlib_socket(bound))
        link = Link(f"unix:{path}", server)
    async with listener, trio.open_nursery() as nursery:
        await nursery.start(trio.serve_listeners, link._carry, [listener])
        yield link
        nursery.cancel_scope.cancel()
