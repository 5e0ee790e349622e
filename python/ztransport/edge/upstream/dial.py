"""Connects to an upstream, and explains in one line why that failed."""

from __future__ import annotations

import os
import socket
from typing import TYPE_CHECKING, Final

import trio

from ztransport import _errors as errors
from ztransport._ztransport import GrpcClient, TlsFilter
from ztransport.edge.tls import TlsStream
from ztransport.edge.upstream.connection import Connection

if TYPE_CHECKING:
    from ztransport.config import Limits
    from ztransport.edge.tls import Credentials

_NOT_GRPC: Final = "give --upstream the gRPC port (Zeebe: 26500), or use --broker for a ZT/1 node"
_NO_TLS: Final = "if it has no TLS, use --dial plaintext"
_HAS_TLS: Final = "do not dial plaintext, and give its CA with --upstream-trust"
_CLIENT_CERTIFICATE: Final = "give --upstream-certificate-chain and --upstream-private-key"

_REMEDIES: Final[dict[type[errors.TLSError], str]] = {
    errors.UntrustedIssuer: "give its CA with --upstream-trust",
    errors.NameMismatch: "dial a name in its certificate, or give one with --upstream-server-name",
    errors.PlaintextPeer: _NO_TLS,
    errors.ALPNRefused: f"it does not offer HTTP/2: {_NOT_GRPC}",
    errors.ClientCertificateRequired: _CLIENT_CERTIFICATE,
}


def split_address(address: str) -> tuple[str, int]:
    """Return host and port. Raises `ConfigurationError`."""
    host, _, port = address.rpartition(":")
    is_bracketed = host.startswith("[") and host.endswith("]")
    host = host[1:-1] if is_bracketed else host
    is_host = host and host.isascii() and set(host).isdisjoint(" /@,") and host.isprintable()
    is_port = port.isascii() and port.isdecimal() and len(port) <= 5 and 0 < int(port) < 1 << 16
    if not (is_host and is_port) or (":" in host) != is_bracketed:
        shown = address.rpartition("@")[2]  # a URL may hold a password
        raise errors.ConfigurationError(
            f"upstream {shown!r} is not HOST:PORT: write, for example, zeebe:26500 or [::1]:26500"
        )
    return host, int(port)


class Dialer:
    """How one upstream is reached."""

    def __init__(
        self, address: str, tls: Credentials | None, server_name: str | None, limits: Limits
    ) -> None:
        self.address, self._tls, self._limits = address, tls, limits
        self._host, self._port = split_address(address)
        self._name = server_name or self._host
        name = f"[{self._name}]" if ":" in self._name else self._name
        self._authority = f"{name}:{self._port}"

    async def dial(self) -> Connection:
        """Return a connection that accepts calls. Raises `ConnectFailed`, `ConfigurationError`."""
        client = GrpcClient(self._authority, self._tls is not None, self._limits.message_bytes_max)
        tls = None if self._tls is None else TlsFilter.dial_http2(self._tls.material, self._name)
        plain = await self._connect()
        stream = plain if tls is None else TlsStream(plain, tls)
        try:
            await self._handshake(stream, client)
        except BaseException:
            await trio.aclose_forcefully(plain)
            raise
        sock = socket.socket(fileno=plain.socket.detach())
        sock.setblocking(False)
        return Connection(self.address, sock, tls, client)

    async def _connect(self) -> trio.SocketStream:
        reason = "the connection timed out"
        try:
            with trio.move_on_after(self._limits.connect_timeout_ms / 1000):
                return await trio.open_tcp_stream(self._host, self._port)
        except (socket.gaierror, UnicodeError):
            reason = "its name does not resolve"
        except OSError as error:
            cause = error.__cause__ or error
            while isinstance(cause, ExceptionGroup):
                cause = cause.exceptions[0]
            number = getattr(cause, "errno", None)
            reason = os.strerror(number).lower() if number else str(cause)
        raise self._failure(f"is unreachable ({reason})", "start it, or check --upstream")

    async def _handshake(self, stream: trio.abc.Stream, client: GrpcClient) -> None:
        received = b""
        try:
            with trio.move_on_after(self._limits.handshake_timeout_ms / 1000) as timeout:
                if isinstance(stream, TlsStream):
                    await stream.handshake()
                await stream.send_all(client.output())
                while client.state == "connecting" and (data := await stream.receive_some()):
                    received = received or bytes(data)
                    client.receive(bytes(data))
        except errors.TLSError as error:
            raise self._tls_failure(error) from None
        except trio.BrokenResourceError:
            pass
        if client.state != "open":
            is_shaking = isinstance(stream, TlsStream) and stream.filter.is_handshaking
            what = "does not answer" if timeout.cancelled_caught else "closed the connection"
            raise self._other_protocol(received) or self._silence(what, is_shaking=is_shaking)

    def _tls_failure(self, error: errors.TLSError) -> errors.ConnectFailed:
        remedy = _REMEDIES.get(type(error))
        if error.peer and not isinstance(error, errors.ALPNRefused) and remedy:
            remedy = f"{_CLIENT_CERTIFICATE} with a certificate that it trusts"
        return self._failure(f"fails TLS ({error.cause})", remedy or error.remedy)

    def _other_protocol(self, received: bytes) -> errors.ConnectFailed | None:
        if not received:
            return None
        if received.startswith(b"\x15\x03"):  # an alert
            return self._failure("speaks TLS, not plaintext gRPC", _HAS_TLS)
        if received[3:4] == b"\x04":  # SETTINGS
            return self._failure("accepts no calls", "wait until it has restarted")
        spoken = "HTTP/1" if received.startswith((b"HTTP/1", b"<")) else "another protocol"
        return self._failure(f"speaks {spoken}, not gRPC over HTTP/2", _NOT_GRPC)

    def _silence(self, what: str, *, is_shaking: bool) -> errors.ConnectFailed:
        if is_shaking:
            return self._failure(f"{what} in the TLS handshake", f"{_NO_TLS}; else allow TLS 1.3")
        guess = f"if it uses TLS, {_HAS_TLS}"
        if self._tls is not None:
            guess = f"if it needs a client certificate, {_CLIENT_CERTIFICATE}"
        return self._failure(f"{what} in the HTTP/2 handshake", f"{guess}; else {_NOT_GRPC}")

    def _failure(self, what: str, remedy: str) -> errors.ConnectFailed:
        return errors.ConnectFailed(f"upstream {self.address} {what}: {remedy}")
