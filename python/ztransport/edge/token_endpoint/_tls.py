"""TLS over Trio sockets for the token endpoint, which needs HTTP/1.1 and so cannot use a node."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

import trio

from ztransport._errors import TLSError

if TYPE_CHECKING:
    from ztransport._ztransport import TlsFilter


class TlsStream(trio.abc.Stream):
    """A TLS stream. EOF without ``close_notify`` is accepted, as HTTP detects truncation."""

    def __init__(self, socket: trio.SocketStream, tls: TlsFilter) -> None:
        self.filter = tls
        self._socket = socket
        self._early = b""

    async def handshake(self) -> None:
        """Run the handshake. Raises `TLSError`, or `trio.BrokenResourceError` at EOF."""
        while True:
            await self._flush()
            if not self.filter.is_handshaking:
                return
            if not (data := await self._socket.receive_some()):
                raise trio.BrokenResourceError
            try:
                self._early += self.filter.open(bytes(data))
            except TLSError:
                with suppress(trio.BrokenResourceError):
                    await self._flush()  # sends the TLS alert
                raise

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        """Encrypt and send."""
        self.filter.seal(bytes(data))
        await self._flush()

    async def wait_send_all_might_not_block(self) -> None:
        """Wait until the socket is writable."""
        await self._socket.wait_send_all_might_not_block()

    async def receive_some(self, max_bytes: int | None = None) -> bytes:
        """Return plaintext, which may exceed ``max_bytes`` by a record. Raises `TLSError`."""
        plaintext, self._early = self._early, b""
        while not plaintext and not self.filter.peer_has_closed:
            if not (data := await self._socket.receive_some(max_bytes)):
                break
            plaintext = self.filter.open(bytes(data))
        return plaintext

    async def send_close(self) -> None:
        """Send ``close_notify``."""
        self.filter.close()
        await self._flush()

    async def aclose(self) -> None:
        """Close the socket."""
        await self._socket.aclose()

    async def _flush(self) -> None:
        if ciphertext := self.filter.output():
            await self._socket.send_all(ciphertext)
