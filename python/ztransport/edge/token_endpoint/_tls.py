"""TLS over Trio sockets for the token endpoint, which needs HTTP/1.1 and so cannot use a node."""

from __future__ import annotations

import logging
from contextlib import suppress
from typing import TYPE_CHECKING, Final

import trio

from ztransport._core.tls_reload import Rotation
from ztransport._errors import TLSError

if TYPE_CHECKING:
    from ztransport._ztransport import Material, TlsFilter
    from ztransport.security import TLSConfig

RELOAD_SECONDS: Final = 0.5
"""Interval at which the certificate, key and trust files are checked for changes."""

_logger = logging.getLogger("ztransport.edge")


class Credentials:
    """Certificates, key and trust, reloaded when their files change."""

    material: Material

    def __init__(self, tls: TLSConfig) -> None:
        self._rotation = Rotation(tls)

    async def load(self) -> None:
        """Load the TLS files for the first time. Raises `ConfigurationError`."""
        self.material = await trio.to_thread.run_sync(self._rotation.load)

    async def keep_current(self) -> None:
        """Reload changed TLS files until cancelled. Invalid files are logged and ignored."""
        logged = ""
        while self._rotation.files:
            await trio.sleep(RELOAD_SECONDS)
            try:
                found = await trio.to_thread.run_sync(self._rotation.look, abandon_on_cancel=True)
            except Exception as error:
                if logged != (logged := str(error)):
                    _logger.warning("%s; the previous certificates stay in force", error)
            else:
                self.material = found or self.material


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
