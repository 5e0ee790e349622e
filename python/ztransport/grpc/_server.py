"""The stand-in for ``grpc.aio.Server``: one node for plaintext, and one for each TLS setting."""

from __future__ import annotations

import asyncio
import errno
import secrets
import socket
from contextlib import AsyncExitStack, suppress
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import grpc
import sniffio

from ztransport._core import health
from ztransport._core.node import open_node
from ztransport._errors import ConfigurationError, NotSupported
from ztransport.config import check_seconds, check_text
from ztransport.grpc._services import Services
from ztransport.security import TLSConfig

if TYPE_CHECKING:
    from ztransport._core.node import Node
    from ztransport.grpc._options import Options

FOREVER_SECONDS: Final = 1e9
PORT_MAX: Final = 65_535


class BindError(ConfigurationError, RuntimeError):
    """An address cannot be bound. grpcio raises `RuntimeError` for that."""


class Port(NamedTuple):
    """An address that the server will listen on."""

    address: str
    tls: TLSConfig | None
    placeholder: socket.socket | None
    """Keeps the port from the time it is added until the server listens."""


class Server(Services):
    """What `ztransport.grpc.server` returns."""

    def __init__(self, options: Options, *, compression: Any, **services: Any) -> None:
        super().__init__(
            compression=options.compression if compression is None else compression,
            request_bytes_max=options.request_bytes_max,
            **services,
        )
        self._options = options
        self._ports: list[Port] = []
        self._stack = AsyncExitStack()
        self._starting: asyncio.Task[None] | None = None
        self._stopping: asyncio.Task[None] | None = None
        self._grace_over, self._terminated = asyncio.Event(), asyncio.Event()

    @property
    def nodes(self) -> tuple[Node, ...]:
        """The nodes of a started server, for `Node.statistics` and `metrics.Collector`."""
        return tuple(self._nodes)

    def add_insecure_port(self, address: str) -> int:
        """Bind ``host:port`` or ``unix:path`` for plaintext, and return the port."""
        return self._add_port(address, None)

    def add_secure_port(self, address: str, server_credentials: TLSConfig) -> int:
        """Bind an address for TLS, and return the port."""
        if not isinstance(server_credentials, TLSConfig):
            raise ConfigurationError(
                "add_secure_port takes a ztransport.TLSConfig, because grpc.ServerCredentials is"
                " opaque: write TLSConfig(certificate_chain_path=…, private_key_path=…)"
            )
        return self._add_port(address, server_credentials)

    async def start(self) -> None:
        """Begin to serve on the ports that were added."""
        if sniffio.current_async_library() != "asyncio":
            raise NotSupported("server() needs asyncio: under Trio use ztransport.grpc.mount(node)")
        if self._stopping is not None:
            raise grpc.aio.UsageError("the server was stopped: make a new one")
        if self._starting is None:
            self._starting = asyncio.create_task(self._open())
        await asyncio.shield(self._starting)

    async def stop(self, grace: float | None) -> None:
        """Refuse new calls, give running ones ``grace`` seconds, and abort the rest.

        It may be called again; the grace that ends first counts.
        """
        seconds = 0 if grace is None else check_seconds("grace", grace)
        if self._stopping is None:
            self._stopping = asyncio.create_task(self._close())
        asyncio.get_running_loop().call_later(min(seconds, FOREVER_SECONDS), self._grace_over.set)
        await asyncio.shield(self._stopping)

    async def wait_for_termination(self, timeout: float | None = None) -> bool:
        """Wait until the server has stopped. Return `True` if ``timeout`` passed first."""
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout):
                await self._terminated.wait()
        return not self._terminated.is_set()

    def _add_port(self, address: str, tls: TLSConfig | None) -> int:
        check_text("address", address, "[::]:50051")
        if self._starting or self._stopping:
            raise grpc.aio.UsageError("add ports before the server starts")
        if address.startswith("unix:"):
            self._ports.append(Port(address.replace("unix://", "unix:", 1), tls, None))
            return 1  # As in grpcio, where 0 means failure.
        try:
            bound = _bind(address, reuse_port=self._options.reuse_port)
        except (OSError, UnicodeError) as error:
            raise BindError(f"cannot bind {address}: {error}: choose another address") from None
        for placeholder in bound:
            host, port = placeholder.getsockname()[:2]
            written = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
            self._ports.append(Port(written, tls, placeholder))
        return int(port)

    async def _open(self) -> None:
        nodes: dict[int, Node] = {}
        try:
            for address, tls, placeholder in self._ports:
                if id(tls) not in nodes:
                    nodes[id(tls)] = await self._open_node(tls)
                nodes[id(tls)]._reuse_port = self._options.reuse_port and placeholder is not None
                await nodes[id(tls)].listen(address)
        except BaseException:
            self._nodes.clear()
            await self._stack.aclose()
            raise
        finally:
            self._release_ports()

    async def _open_node(self, tls: TLSConfig | None) -> Node:
        opened = open_node(
            None,
            # Nobody knows this cluster, so only gRPC clients get in.
            cluster=secrets.token_hex(16),
            node_id=f"grpc-{len(self._nodes) + 1}" if self._nodes else "grpc",
            tls=tls,
            limits=self._options.limits,
            protocols=("zt/1", "grpc"),
            drain_timeout=0,
        )
        node = await self._stack.enter_async_context(opened)
        # As with grpcio, the program adds its own health service, behind its interceptors.
        node.remove_handler(health.CHECK)
        node.remove_stream_handler(health.WATCH)
        self._attach(node)
        self._route_others(node)
        return node

    async def _close(self) -> None:
        try:
            if self._starting is not None:
                await asyncio.wait([self._starting])
            drained = asyncio.gather(*(node.drain(FOREVER_SECONDS) for node in self._nodes))
            grace_over = asyncio.create_task(self._grace_over.wait())
            waits: list[asyncio.Future[Any]] = [drained, grace_over]
            await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
            for wait in waits:
                wait.cancel()
            await asyncio.gather(*waits, return_exceptions=True)
        finally:
            self._release_ports()
            self._nodes.clear()
            await self._stack.aclose()
            self._terminated.set()

    def _release_ports(self) -> None:
        while self._ports:
            if (placeholder := self._ports.pop().placeholder) is not None:
                placeholder.close()


def _bind(address: str, *, reuse_port: bool) -> list[socket.socket]:
    """Bind every address of a name to one port, as grpcio does. Raises `OSError`."""
    host, _, port = address.rpartition(":")
    if not port.isdecimal() or int(port) > PORT_MAX:
        raise OSError("an address is host:port, [v6]:port or unix:path")
    host = host.removeprefix("[").removesuffix("]") or "::"
    found = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    bound: list[socket.socket] = []
    failure = OSError("the name has no address")
    for ip in dict.fromkeys(str(entry[4][0]) for entry in found):
        number = bound[0].getsockname()[1] if bound else int(port)
        try:
            bound.append(_placeholder(ip, number, reuse_port=reuse_port))
        except OSError as error:
            failure = error
            if error.errno not in {errno.EAFNOSUPPORT, errno.EADDRNOTAVAIL}:
                for one in bound:
                    one.close()
                raise
    if not bound and host == "::":  # This machine has no IPv6.
        return _bind(f"0.0.0.0:{port}", reuse_port=reuse_port)
    if not bound:
        raise failure
    return bound


def _placeholder(ip: str, port: int, *, reuse_port: bool) -> socket.socket:
    placeholder = socket.socket(socket.AF_INET6 if ":" in ip else socket.AF_INET)
    try:
        placeholder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        placeholder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, reuse_port)
        placeholder.bind((ip, port))
    except OSError:
        placeholder.close()
        raise
    return placeholder
