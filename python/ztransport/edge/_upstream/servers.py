"""Connects to the upstreams as a load-balanced group, and reports which of them are down."""

from __future__ import annotations

import logging
from contextlib import asynccontextmanager
from dataclasses import replace
from typing import TYPE_CHECKING, Final

import ztransport as zt
from ztransport import serving
from ztransport._base.checks import as_names
from ztransport._formats.addresses import parse
from ztransport._group import verdicts
from ztransport._group.pool import STOP_SECONDS, Pool
from ztransport._group.sources import Names, first_dials
from ztransport.edge._upstream.load import StreamLoad
from ztransport.edge._upstream.problems import problem_of

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Sequence

    from ztransport.config import IdleStrategy
    from ztransport.edge._calls import Call
    from ztransport.edge._own_token import OwnToken

CALLS_MAX: Final = 4_096
"""Limit of the concurrent unary calls on one upstream connection. Streams have a separate limit of
the same size.
"""

CONNECTIONS_MAX: Final = 64
"""The most connections to one upstream address. A further one opens only when all others have
reached their limit of concurrent calls.
"""

WINDOW_BYTES: Final = 256 * 1024
"""The flow-control window per call: the most that is buffered for a client that does not read."""

START_SECONDS: Final = 30.0
"""Time limit for the first connection attempts, which normally end by their own timeouts."""

_logger = logging.getLogger("ztransport.edge")


class Upstreams:
    """The upstream servers. Each address that a configured name resolves to is one replica."""

    def __init__(self, pool: Pool, names: Names, tls: zt.TLSConfig | None = None) -> None:
        self.pool, self._names = pool, names
        self._tls = tls
        self.load = StreamLoad()

    def answered(self, call: Call) -> None:
        """Record a call's first message, which shows that its upstream accepts calls.

        Other messages do not: a server that is full of streams, or is stopping, sends them too.
        """
        if replica := self.pool.replicas.get(str(call.details["upstream"])):
            verdicts.answered(self.pool, replica)

    def problems(self, name: str) -> dict[str, str]:
        """Return for each address of an upstream why it is down, or ``""`` if it is up."""
        if not (addresses := self._names.targets[name]):
            reason = "is unreachable (its name does not resolve): start it, or check --upstream"
            return {name: f"upstream {name} {reason}"}
        found = {}
        for address in addresses.keys() & self.pool.replicas.keys():
            problem = problem_of(self.pool.replicas[address], self._tls)
            found[address] = problem and f"upstream {_label(name, address)} {problem}"
        return found

    def described(self) -> list[dict[str, str]]:
        """Return each upstream's address, and why it is down if none of its addresses is up."""
        problems = {name: sorted(self.problems(name).values()) for name in self._names.targets}
        return [
            {"address": name} | ({"down": "; ".join(found)} if all(found) else {})
            for name, found in problems.items()
        ]

    def can_forward(self) -> bool:
        """Whether an upstream is up, or fails its health checks in a way that calls may not."""
        replicas = self.pool.replicas.values()
        return any("down" not in each for each in self.described()) or any(
            each.health == "unavailable" and (each.is_connected or each.is_pending)
            for each in replicas
        )

    async def watch(self) -> None:
        """Log each upstream that goes down or comes up, until cancelled."""
        logged: dict[tuple[str, str], str] = {}
        while True:
            found = {
                (name, address): problem
                for name in self._names.targets
                for address, problem in self.problems(name).items()
            }
            for place, problem in found.items():
                if problem != logged.get(place, ""):
                    _logger.warning("%s", problem or f"upstream {_label(*place)} is up")
            logged = found
            await self.pool.changed.wait()


def _label(name: str, address: str) -> str:
    return name if name == address else f"{name} at {address}"


def _checked(address: str) -> str:
    if (parsed := parse(address)) is None or not parsed.port or not parsed.host.isascii():
        shown = address.rpartition("@")[2]  # a URL may hold a password
        raise zt.ConfigurationError(
            f"upstream {shown!r} is not HOST:PORT: write, for example, zeebe:26500 or [::1]:26500"
        )
    return str(parsed)


def _for_dialling(limits: zt.Limits) -> zt.Limits:
    """Adapt the edge's limits, which are meant for clients, to its upstream connections."""
    return replace(
        limits,
        request_window_count=CALLS_MAX,
        streams_max=CALLS_MAX,
        grpc_stream_window_bytes=WINDOW_BYTES,
        hello_timeout_ms=limits.handshake_timeout_ms,
        grpc_ping_interval_ms=0,
        grpc_liveness_timeout_ms=0,
        connection_age_max_ms=0,
    )


@asynccontextmanager
async def open_upstreams(
    addresses: Sequence[str],
    *,
    tls: zt.TLSConfig | None,
    server_name: str | None,
    token: OwnToken | None,
    node_id: str,
    limits: zt.Limits,
    idle: IdleStrategy | None,
) -> AsyncIterator[Upstreams]:
    """Keep the upstreams connected during the block, which begins when each was tried once.

    They get a node of their own, because their certificates and CAs may differ from the clients'.
    """
    if not (addresses := as_names("upstreams", addresses)):
        raise zt.ConfigurationError("give the address of at least one upstream")
    names = Names([_checked(address) for address in addresses], server_name)
    async with zt.open_node(
        None,
        cluster="edge",
        node_id=node_id,
        tls=tls,
        dial="plaintext" if tls is None else "tls",
        limits=_for_dialling(limits),
        idle=idle,
    ) as node:
        pool = Pool(node, "upstreams", "grpc")
        pool.connections_max = CONNECTIONS_MAX
        pool.is_shared, pool.log = True, None
        if token is not None:
            pool.check_metadata = lambda: {"authorization": token.header}
        try:
            await first_dials(pool, names, START_SECONDS)
            _check_settings(pool)
            async with serving.tasks() as tasks:
                tasks.start_soon((upstreams := Upstreams(pool, names, tls)).watch)
                yield upstreams
                tasks.cancel_scope.cancel()
        finally:
            pool.close()
            await pool.tasks.join(STOP_SECONDS)


def _check_settings(pool: Pool) -> None:
    for replica in pool.replicas.values():
        if isinstance(replica.last_error, zt.ConfigurationError):
            raise replica.last_error
