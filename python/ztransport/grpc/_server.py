"""The stand-in for ``grpc.aio.Server``: one node for plaintext, and one for each TLS setting."""

from __future__ import annotations

import asyncio
import os
import secrets
from contextlib import AsyncExitStack, suppress
from typing import Any, ClassVar, Final

import grpc
import sniffio

from ztransport._core import health
from ztransport._core.node import Node, open_node
from ztransport._errors import ConfigurationError, NotSupported
from ztransport._tls.settings import TLSConfig
from ztransport._ztransport import Listener
from ztransport.config import IdleStrategy, check_seconds, check_text
from ztransport.grpc import _ports
from ztransport.grpc._options import Options
from ztransport.grpc._services import Services

FOREVER_SECONDS: Final = 1e9

CLEANUP_SECONDS: Final = 0.1
"""Time that `Server.stop` waits, after the grace period, for cancelled servicers to end."""


class Server(Services):
    """A replacement for ``grpc.aio.Server``, created by `ztransport.grpc.server`."""

    _idle: ClassVar[IdleStrategy | None] = None

    def __init__(self, options: Options, *, compression: Any, **services: Any) -> None:
        super().__init__(
            compression=options.compression if compression is None else compression,
            request_bytes_max=options.request_bytes_max,
            **services,
        )
        self._options = options
        self._pid: int | None = None
        """The process that has started the server."""
        self._ports: list[tuple[Listener, TLSConfig | None]] = []
        self._stack = AsyncExitStack()
        self._starting: asyncio.Task[None] | None = None
        self._stopping: asyncio.Task[None] | None = None
        self._closing: asyncio.Task[None] | None = None
        self._grace_over, self._terminated = asyncio.Event(), asyncio.Event()

    @property
    def nodes(self) -> tuple[Node, ...]:
        """The nodes of a started server, for `Node.statistics` and `metrics.Collector`."""
        return tuple(self._nodes)

    def add_insecure_port(self, address: str) -> int:
        """Listen for plaintext, and return the port. Clients wait until the server starts."""
        return self._add_port(address, None)

    def add_secure_port(self, address: str, server_credentials: TLSConfig) -> int:  # type: ignore[override]
        """Listen for TLS, and return the port."""
        if not isinstance(server_credentials, TLSConfig):
            raise ConfigurationError(
                "grpcio's credentials are opaque to add_secure_port: call"
                " ztransport.grpc.ssl_server_credentials in place of grpc.ssl_server_credentials,"
                " with the same arguments, including root_certificates and require_client_auth"
            )
        return self._add_port(address, server_credentials)

    async def start(self) -> None:
        """Begin to serve on the ports that were added."""
        if sniffio.current_async_library() != "asyncio":
            raise NotSupported("server() needs asyncio: under Trio use ztransport.grpc.mount(node)")
        if self._stopping is not None:
            raise grpc.aio.UsageError("the server was stopped: make a new one")
        if self._starting is None:
            self._pid = os.getpid()
            self._starting = asyncio.create_task(self._open())
        await asyncio.shield(self._starting)

    # A program written for grpc.server does not await `start`. Python's "never awaited" warning
    # prints the method's qualified name, so put the remedy into that name.
    start.__qualname__ = "Server.start (to replace grpc.server, use ztransport.grpc.sync_server)"

    async def stop(self, grace: float | None) -> None:
        """Refuse new calls, give running ones ``grace`` seconds, and abort the rest.

        It may be called again; the grace period that ends first applies.
        """
        seconds = 0 if grace is None else check_seconds("grace", grace)
        if not self._is_inherited():
            await asyncio.shield(self._begin_stop(seconds))

    async def wait_for_termination(self, timeout: float | None = None) -> bool:
        """Wait until the server has stopped. Return `True` if ``timeout`` passed first."""
        if self._is_inherited():
            return False
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout):
                await self._terminated.wait()
        return not self._terminated.is_set()

    def _is_inherited(self) -> bool:
        """Whether this is a forked child, which lacks the server's loop and threads."""
        return self._pid not in {None, os.getpid()}

    def _add_port(self, address: str, tls: TLSConfig | None) -> int:
        check_text("address", address, "[::]:50051")
        if self._starting or self._stopping:
            raise grpc.aio.UsageError("add ports before the server starts")
        listeners, port = _ports.listen(address, reuse_port=self._options.reuse_port)
        self._ports += [(listener, tls) for listener in listeners]
        return port

    async def _open(self) -> None:
        nodes: dict[int, Node] = {}
        try:
            for listener, tls in self._ports:
                if id(tls) not in nodes:
                    nodes[id(tls)] = await self._open_node(tls)
                node = nodes[id(tls)]
                node._admission.check(node._accept, dials_tls=node._dials_tls)
                node.address = node._accept_from(listener)
                node._reuse_port = self._options.reuse_port and not node.address.startswith("unix:")
        except BaseException:
            await self._close_nodes()
            raise
        finally:
            self._release_ports()

    async def _open_node(self, tls: TLSConfig | None) -> Node:
        opened = open_node(
            None,
            # A random cluster name keeps ZT/1 nodes out, so only gRPC clients are served.
            cluster=secrets.token_hex(16),
            node_id=f"grpc-{len(self._nodes) + 1}" if self._nodes else "grpc",
            tls=tls,
            limits=self._options.limits,
            protocols=("zt/1", "grpc"),
            drain_timeout=0,
            idle=self._idle,
        )
        node = await self._stack.enter_async_context(opened)
        node._has_generated_id = True
        node._set_grpc_policy(**self._options.policy)
        # Remove the node's built-in health service. As with grpcio, the program adds its own, which
        # then passes through its interceptors.
        node.remove_handler(health.CHECK)
        node.remove_stream_handler(health.WATCH)
        self._attach(node)
        self._route_others(node)
        if len(self._nodes) == 1:
            self._shared.portal.add_wakeup()
        return node

    def _begin_stop(self, grace: float) -> asyncio.Task[None]:
        if self._stopping is None:
            self._stopping = asyncio.create_task(self._close())
        asyncio.get_running_loop().call_later(min(grace, FOREVER_SECONDS), self._grace_over.set)
        return self._stopping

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
            await self._close_nodes()
            self._terminated.set()

    async def _close_nodes(self) -> None:
        nodes, self._nodes = self._nodes, []
        if nodes:
            self._shared.portal.remove_wakeup()
        for node in nodes:
            await node.aclose()
        # Bound the wait: closing a loop's last node waits for handlers, which may ignore their
        # cancellation.
        self._closing = asyncio.create_task(self._stack.aclose())
        await asyncio.wait([self._closing], timeout=CLEANUP_SECONDS)

    def _release_ports(self) -> None:
        while self._ports:
            self._ports.pop()[0].close()
