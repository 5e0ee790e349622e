"""A small HTTP/1.1 server for JSON: one bounded request on each connection, parsed by h11."""

from __future__ import annotations

import errno
import json
import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from http import HTTPStatus
from typing import Final, NamedTuple

import trio

from ztransport._backends.trio import look_up
from ztransport._base.checks import edge_extra
from ztransport._errors import ConfigurationError, TLSError
from ztransport._tls.reloading import Rotation
from ztransport._ztransport import TlsFilter
from ztransport.edge.token_endpoint._tls import TlsStream

with edge_extra("h11"):
    import h11

BYTES_MAX: Final = 16 * 1024
"""Size limit of a request's head, and also of its body."""

REQUEST_SECONDS: Final = 10.0
"""Time limit for the handshake and the request together, and again for the response."""

CONNECTIONS_MAX: Final = 4_096
CONNECTIONS_PER_HOST_MAX: Final = 1_024
"""Limits on open connections. The one per address is high, because behind an ingress proxy all
clients share one address.
"""

ACCEPT_PAUSE_SECONDS: Final = 0.1

_FORWARDED_FOR: Final = b"x-forwarded-for"

_logger = logging.getLogger("ztransport.edge")


class Request(NamedTuple):
    """An HTTP request that has been read completely."""

    method: str
    path: str
    """The request target without its query string."""
    headers: Mapping[bytes, bytes]
    body: bytes
    address: str
    """The client's ``HOST:PORT``."""


class Response(NamedTuple):
    """An HTTP response with a JSON body. It is sent with headers that forbid caching."""

    status: HTTPStatus
    document: Mapping[str, object]
    headers: tuple[tuple[str, str], ...] = ()


def failure(status: HTTPStatus, code: str, text: str, *headers: tuple[str, str]) -> Response:
    """Return an error in the form of RFC 6749 section 5.2."""
    return Response(status, {"error": code, "error_description": text}, headers)


async def listen(host: str, port: int, *, reuse_port: bool) -> trio.SocketListener:
    """Bind an address. Raises `ConfigurationError`."""
    try:
        family, kind, _, _, address = (await look_up(host, port))[0]
        socket = trio.socket.socket(family, kind)
        try:
            socket.setsockopt(trio.socket.SOL_SOCKET, trio.socket.SO_REUSEADDR, 1)
            socket.setsockopt(trio.socket.SOL_SOCKET, trio.socket.SO_REUSEPORT, reuse_port)
            await socket.bind(address)
            socket.listen(CONNECTIONS_MAX)
        except BaseException:
            socket.close()
            raise
    except (OSError, UnicodeError) as error:
        text = f"the token endpoint cannot listen on {host}:{port}: {error}: choose another address"
        raise ConfigurationError(text) from None
    return trio.SocketListener(socket)


def address_of(name: tuple[str, int]) -> str:
    """Return a socket's address as ``HOST:PORT``; an IPv4-mapped one as IPv4."""
    host, port = name[:2]
    host = host.removeprefix("::ffff:") if "." in host else host
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


class Server:
    """Accepts connections, and answers one request on each by calling ``respond``."""

    def __init__(
        self, respond: Callable[[Request], Awaitable[Response]], tls: Rotation | None
    ) -> None:
        self._respond, self._tls = respond, tls
        self._hosts: Counter[str] = Counter()
        self._slots = trio.Semaphore(CONNECTIONS_MAX)

    async def accept(self, listener: trio.SocketListener, tasks: trio.Nursery) -> None:
        """Start a task for each connection, until cancelled."""
        while True:
            await self._slots.acquire()
            try:
                tasks.start_soon(self._serve, await listener.accept())
            except OSError as error:
                if error.errno not in (errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.ENOBUFS):
                    raise
                self._slots.release()
                await trio.sleep(ACCEPT_PAUSE_SECONDS)

    async def _serve(self, socket: trio.SocketStream) -> None:
        try:
            with suppress(OSError, trio.BrokenResourceError, TLSError):
                await self._admit(socket, socket.socket.getpeername())
        except Exception:
            _logger.exception("the token endpoint failed to answer a request")
        finally:
            self._slots.release()
            await trio.aclose_forcefully(socket)

    async def _admit(self, socket: trio.SocketStream, name: tuple[str, int]) -> None:
        if self._hosts[host := name[0]] >= CONNECTIONS_PER_HOST_MAX:
            return
        self._hosts[host] += 1
        try:
            await self._exchange(socket, address_of(name))
        finally:
            self._hosts[host] -= 1
            if not self._hosts[host]:
                del self._hosts[host]

    async def _exchange(self, socket: trio.SocketStream, address: str) -> None:
        stream: trio.abc.Stream = socket
        http = h11.Connection(h11.SERVER, BYTES_MAX)
        found: Request | Response | None = None
        with trio.move_on_after(REQUEST_SECONDS):
            if self._tls is not None:
                stream = TlsStream(socket, TlsFilter.accept_http1(self._tls.material))
                await stream.handshake()
            try:
                found = await _receive(stream, http, address)
            except h11.RemoteProtocolError as error:
                text = f"send HTTP/1.1, with a head and a body of at most {BYTES_MAX} bytes each"
                found = failure(HTTPStatus(error.error_status_hint), "invalid_request", text)
        if found is None:
            return
        response = await self._respond(found) if isinstance(found, Request) else found
        with trio.move_on_after(REQUEST_SECONDS), suppress(h11.LocalProtocolError):
            has_body = not (isinstance(found, Request) and found.method == "HEAD")
            await stream.send_all(_encoded(http, response, has_body=has_body))
            await _linger(socket, stream)


async def _receive(stream: trio.abc.Stream, http: h11.Connection, address: str) -> Request | None:
    head, body = None, b""
    while not isinstance(event := http.next_event(), h11.EndOfMessage | h11.ConnectionClosed):
        if isinstance(event, h11.Request):
            head = event
        elif isinstance(event, h11.Data):
            if len(body := body + event.data) > BYTES_MAX:
                raise h11.RemoteProtocolError("too long", HTTPStatus.REQUEST_ENTITY_TOO_LARGE)
        else:
            if http.they_are_waiting_for_100_continue:
                go_on = h11.InformationalResponse(status_code=HTTPStatus.CONTINUE, headers=[])
                await stream.send_all(http.send(go_on))
            http.receive_data(bytes(await stream.receive_some(BYTES_MAX)))
    if head is None:
        return None
    path = head.target.decode().partition("?")[0]
    headers = dict(head.headers)
    # Some proxies, such as HAProxy, add a line of their own instead of extending the list.
    if hops := [value for name, value in head.headers if name == _FORWARDED_FOR]:
        headers[_FORWARDED_FOR] = b",".join(hops)
    return Request(head.method.decode(), path, headers, body, address)


def _encoded(http: h11.Connection, response: Response, *, has_body: bool) -> bytes:
    body, status = json.dumps(response.document).encode(), response.status
    headers = [
        ("Content-Type", "application/json"),
        ("Content-Length", str(len(body))),
        ("Cache-Control", "no-store"),
        ("Pragma", "no-cache"),
        ("Connection", "close"),
        *response.headers,
    ]
    head = http.send(h11.Response(status_code=status, reason=status.phrase, headers=headers))
    return head + (http.send(h11.Data(body)) if has_body else b"")


async def _linger(socket: trio.SocketStream, stream: trio.abc.Stream) -> None:
    """Wait for the client to close first.

    Closing a socket with unread input resets the connection, and the client could lose the
    response.
    """
    if isinstance(stream, TlsStream):
        await stream.send_close()
    await socket.send_eof()
    with trio.move_on_after(1):
        while await socket.receive_some():
            pass
