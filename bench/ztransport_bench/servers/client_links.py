"""How the user's client reaches its server: through a ztransport node, or its own library."""

from __future__ import annotations

import ssl
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from functools import partial
from typing import Any

import ztransport as zt
from ztransport.statistics import PeerStatistics
from ztransport_bench.host.tls_settings import NEGOTIATED
from ztransport_bench.plan.variants import MTLS, PLAIN
from ztransport_bench.servers import node_server
from ztransport_bench.servers.client_answers import Answers

Spec = Mapping[str, Any]


@dataclass(slots=True)
class Server:
    """The address to dial, and the TLS to dial it with. What a variant does not use is None."""

    host: str
    _port: int
    ssl: ssl.SSLContext | None
    ca: str | None
    cert: str | None
    key: str | None
    is_proxied: bool
    """Whether a proxy ends TLS, which must then begin before the server's first byte."""
    _is_port_read: bool = False

    @property
    def port(self) -> int:
        """The port to dial. A client that never asks for it calls some other server."""
        self._is_port_read = True
        return self._port


class OwnLibrary:
    """The link of `client(server)`. Only a capture can see its traffic."""

    parameters = "server"
    failure: type[Exception] = Exception
    """What a call raises if its request fails. Each library has errors of its own."""
    default_loop = "asyncio"
    may_go_stale = True
    """Whether the server may close idle connections, without the library dialling again."""

    @asynccontextmanager
    async def opened(self, spec: Spec) -> AsyncIterator[tuple[object, ...]]:
        """Yield the arguments of the user's client."""
        host, _, port = spec["address"].rpartition(":")
        ca = None if spec["secured"] == PLAIN else spec["trust"]
        cert, key = (spec["chain"], spec["key"]) if spec["secured"] == MTLS else (None, None)
        context = None if spec["secured"] == PLAIN else ssl.create_default_context(cafile=ca)
        if context and spec["cipher_suites"]:  # A target chooses its own TLS parameters.
            context.minimum_version = ssl.TLSVersion.TLSv1_3
        if context and cert:
            context.load_cert_chain(cert, key)
        self._server = Server(
            host.strip("[]"), int(port), context, ca, cert, key, spec["is_proxied"]
        )
        yield (self._server,)

    def note_set_up(self) -> None:
        """Note that the client is set up."""

    def note_warm_up(self) -> None:
        """Note that a warm-up begins."""

    def note_window(self) -> None:
        """Note that a window begins."""

    def awaits_reply(self) -> bool:
        """Whether a request is in flight, as must be assumed of a call that has not returned."""
        return True

    def result(self) -> dict[str, object]:
        """Return the link's part of a window's result."""
        has_traffic = self._server._is_port_read  # noqa: SLF001
        return {"is_answered": True, "has_traffic": has_traffic, "bytes": 0, "negotiated": None}


class OnNode:
    """The link of `client(node, connect)`, whose counters show its traffic. See `OwnLibrary`."""

    parameters = "node, connect"
    failure: type[Exception] = zt.Error
    default_loop = "trio"
    may_go_stale = False

    def __init__(self) -> None:
        self._connections = 0
        self._peers: list[zt.Peer] = []
        self._tls: zt.TLSSession | None = None

    @asynccontextmanager
    async def opened(self, spec: Spec) -> AsyncIterator[tuple[object, ...]]:
        """Yield the arguments of the user's client."""
        async with zt.open_node(
            None,
            cluster=spec["cluster"],
            node_id=spec.get("node_id", "load"),
            tls=_tls_of(spec),
            limits=zt.Limits(**node_server.LIMITS),
        ) as self._node:
            yield self._node, partial(self._connect, spec)

    async def _connect(self, spec: Spec) -> zt.Peer:
        """Open a new connection over the variant."""
        self._connections += 1
        peer = await self._node.connect(
            spec["address"],
            pool=f"client-{self._connections}",
            protocol=spec["protocol"],
            server_name=spec["server_name"],
        )
        self._peers.append(peer)
        self._tls = peer.tls
        return peer

    def note_set_up(self) -> None:
        """Note that the client is set up."""
        self._answers = Answers(self._node)

    def note_warm_up(self) -> None:
        """Note that a warm-up begins."""
        self._answers.begin()

    def note_window(self) -> None:
        """Note that a window begins."""
        self._traffic_before = self._traffic()

    def awaits_reply(self) -> bool:
        """Whether a request is in flight."""
        return any(
            peer.requests_in_flight or peer.pending_calls for peer in self._peer_statistics()
        )

    def result(self) -> dict[str, object]:
        """Return the link's part of a window's result."""
        messages_before, bytes_before = self._traffic_before
        messages, payload_bytes = self._traffic()
        tls = self._tls
        return {
            "is_answered": self._answers.has_any(),
            "has_traffic": messages != messages_before,
            "bytes": payload_bytes - bytes_before,
            "negotiated": tls and {name: getattr(tls, name) for name in NEGOTIATED},
        }

    def _traffic(self) -> tuple[int, int]:
        """Count the connections and messages over the variant, and the node's payload bytes."""
        messages = self._connections
        for statistics in self._peer_statistics():
            messages += sum(count.messages for count in _counts(statistics))
        return messages, sum(count.bytes for count in _counts(self._node.statistics()))

    def _peer_statistics(self) -> list[PeerStatistics]:
        """Read the counters of the peers, and forget those that the client has closed."""
        by_peer = {}
        for peer in self._peers:
            with suppress(zt.Closed):
                by_peer[peer] = peer.statistics()
        self._peers = list(by_peer)
        return list(by_peer.values())


def _counts(statistics: Any) -> list[Any]:
    """List the counters of a node's or a peer's messages, without the protocol's own."""
    kinds = "requests", "replies", "sends", "streams"
    return [getattr(way, kind) for way in (statistics.sent, statistics.received) for kind in kinds]


def _tls_of(spec: Spec) -> zt.TLSConfig | None:
    if spec["secured"] == PLAIN:
        return None
    is_mutual = spec["secured"] == MTLS
    # These lists are empty for a target, which chooses its own TLS parameters.
    choices: dict[str, Any] = {
        "groups": tuple(spec.get("groups", [NEGOTIATED["group"]])),
        "cipher_suites": tuple(spec["cipher_suites"]),
    }
    return zt.TLSConfig(
        certificate_chain_path=spec["chain"] if is_mutual else None,
        private_key_path=spec["key"] if is_mutual else None,
        trust=(spec["trust"] or "system",),
        require_alpn=spec["require_alpn"],
        **{name: values for name, values in choices.items() if values},
    )
