"""Keeps connections to all upstreams, and chooses one for each call."""

from __future__ import annotations

import logging
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Final

import trio
from trio.lowlevel import ParkingLot

from ztransport import serving
from ztransport._checks import as_names
from ztransport._errors import ConfigurationError, ConnectFailed, Rejected, TLSError
from ztransport.edge.tls import RELOAD_SECONDS, Credentials
from ztransport.edge.upstream.dial import Dialer
from ztransport.grpc import Status

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Sequence

    from ztransport._ztransport import Material
    from ztransport.config import Limits
    from ztransport.edge.upstream.connection import Connection
    from ztransport.security import TLSConfig

REDIAL_SECONDS: Final = 0.5
"""Time between two attempts to reach an upstream that is down."""

DIAL_GAP_SECONDS: Final = 0.05
"""The least time between two connections to one upstream."""

CONNECTIONS_MAX: Final = 64
"""Open connections to one upstream. Another is opened only when all are at their stream limit."""

WAIT_SECONDS: Final = 5.0
"""How long a call waits for a connection that is being opened, or for a free stream."""

_logger = logging.getLogger("ztransport.edge")


class Upstream:
    """One server."""

    def __init__(self, dialer: Dialer, limits: Limits, on_change: Callable[[], None]) -> None:
        self.address = dialer.address
        self.problem = ""
        """Why it is down; empty while it is up, or is expected to be in a moment."""
        self.connections: list[Connection] = []
        self._dialer, self._limits, self._on_change = dialer, limits, on_change
        self._dial_problem = ""
        self._is_wanted = trio.Event()

    def connection(self) -> Connection | None:
        """Return a connection that can take a call; if all are full, have another one opened."""
        for connection in self.connections:
            if connection.client.has_capacity() and not connection.is_stalled:
                return connection
        if not self.problem and len(self._open()) < CONNECTIONS_MAX:
            self._is_wanted.set()
        return None

    async def keep_connected(
        self, on_capacity: Callable[[], object], *, task_status: trio.TaskStatus[None]
    ) -> None:
        """Dial whenever a connection is needed. It has started after the first attempt."""
        async with trio.open_nursery() as running:
            await self._dial(running, on_capacity)
            task_status.started()
            while True:
                await trio.sleep(REDIAL_SECONDS if self._dial_problem else DIAL_GAP_SECONDS)
                await self._is_wanted.wait()
                await self._dial(running, on_capacity)

    def drop_revoked(self, material: Material) -> None:
        """End the connections whose certificate a revocation list names by now."""
        for connection in self.connections:
            try:
                if connection.tls is not None:
                    connection.tls.check_revocation(material)
            except TLSError:
                connection.abort()

    async def _dial(self, running: trio.Nursery, on_capacity: Callable[[], object]) -> None:
        try:
            connection = await self._dialer.dial()
        except ConnectFailed as error:
            self._dial_problem = error.text
        else:
            self._dial_problem = ""
            connection.on_change, connection.on_capacity = self._update, on_capacity
            self.connections.append(connection)
            running.start_soon(connection.run, self._limits.liveness_timeout_ms / 1000)
        self._is_wanted = trio.Event()
        self._update()

    def _open(self) -> list[Connection]:
        return [one for one in self.connections if one.is_open]

    def _update(self) -> None:
        self.connections = [one for one in self.connections if one.client.state != "closed"]
        problem = ""
        if not (opened := self._open()):
            self._is_wanted.set()
            # One that was closed for its silence stays down until it answers again.
            problem = self._dial_problem or self.problem
        elif all(one.is_stalled for one in opened):
            problem = f"upstream {self.address} does not respond: check it and the network"
        if problem != self.problem:
            _logger.warning("%s", problem or f"upstream {self.address} is up")
        self.problem = problem
        self._on_change()


class Pool:
    """All upstreams. Calls go to them in turn, and skip those that are down."""

    def __init__(self, dialers: Sequence[Dialer], limits: Limits) -> None:
        self.upstreams = [Upstream(dialer, limits, self._changed) for dialer in dialers]
        self.on_outage: Callable[[], None] = lambda: None
        """Called when no upstream has a connection or can be reached."""
        self._last = -1
        self._waiting = ParkingLot()

    @property
    def is_up(self) -> bool:
        """Whether any upstream is."""
        return any(not upstream.problem for upstream in self.upstreams)

    def described(self) -> list[dict[str, str]]:
        """Return each upstream's address, and why it is down if it is."""
        return [
            {"address": one.address} | ({"down": one.problem} if one.problem else {})
            for one in self.upstreams
        ]

    def connection_nowait(self) -> Connection | None:
        """Return the next connection that can take a call."""
        for _ in self.upstreams:
            self._last = (self._last + 1) % len(self.upstreams)
            if (connection := self.upstreams[self._last].connection()) is not None:
                return connection
        return None

    async def connection(self) -> Connection:
        """Return a connection that can take a call now. Raises `Rejected` if there is none."""
        with trio.move_on_after(WAIT_SECONDS):
            while self.is_up:
                if (connection := self.connection_nowait()) is not None:
                    return connection
                await self._waiting.park()
        problems = "; ".join(one.problem for one in self.upstreams if one.problem)
        raise Rejected(Status.UNAVAILABLE, problems or "no upstream can take another call now")

    async def start(self, tasks: trio.Nursery) -> None:
        """Dial all upstreams at once, and return when each was tried."""
        async with serving.tasks() as tried:
            for upstream in self.upstreams:
                tried.start_soon(tasks.start, upstream.keep_connected, self._waiting.unpark)

    def _changed(self) -> None:
        self._waiting.unpark_all()
        if all(one.problem and not one.connections for one in self.upstreams):
            self.on_outage()


@asynccontextmanager
async def open_pool(
    addresses: Sequence[str], tls: TLSConfig | None, server_name: str | None, limits: Limits
) -> AsyncIterator[Pool]:
    """Keep upstreams connected for the time of a block, which begins when each was tried once."""
    if not (addresses := as_names("upstreams", addresses)):
        raise ConfigurationError("give the address of at least one upstream")
    credentials = None if tls is None else Credentials(tls)
    pool = Pool([Dialer(one, credentials, server_name, limits) for one in addresses], limits)
    async with serving.tasks() as tasks:
        if credentials is not None:
            await credentials.load()
            tasks.start_soon(credentials.keep_current)
            tasks.start_soon(_enforce_revocation, pool, credentials)
        await pool.start(tasks)
        yield pool
        tasks.cancel_scope.cancel()


async def _enforce_revocation(pool: Pool, credentials: Credentials) -> None:
    checked = credentials.material
    while True:
        await trio.sleep(RELOAD_SECONDS)
        if credentials.material is not checked:
            checked = credentials.material
            for upstream in pool.upstreams:
                upstream.drop_revoked(checked)
