"""Membership of a Zeebe cluster: SWIM over its messaging, and plaintext gossip over UDP."""

from __future__ import annotations

import functools
import logging
import secrets
import time
from contextlib import asynccontextmanager
from dataclasses import asdict
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, Final

from ztransport._backends.udp import Datagrams, host_port
from ztransport._cluster import base
from ztransport._cluster.base import LEAVE_TIMEOUT_SECONDS, KeyRotation
from ztransport._cluster.views import ClusterStatistics, Member, without_zeros
from ztransport._core.stream import Done
from ztransport._errors import ConfigurationError, Error, NotSupported, error_reply
from ztransport._ztransport import ZeebeMembers

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Mapping, Sequence
    from typing import TypeAlias

    from ztransport._core.node import Node
    from ztransport._core.peer import Peer
    from ztransport._ztransport import Message
    from ztransport.config import ClusterSettings

    Request: TypeAlias = tuple[int, str, int, str, bytes, float]

PROBE: Final = "atomix-membership-probe"
PROBE_REQUEST: Final = "atomix-membership-probe-request"
SYNC: Final = "atomix-membership-sync"

VERSION: Final = (8, 5, 8)
"""The Zeebe release that a member advertises by default: the one it was tested with."""

CONNECTIONS_MAX: Final = 64
"""Limit of the idle connections to members that are kept for reuse."""

REFUSED_CODE: Final = 1
"""The rejection code for a membership request that is malformed, or arrives after this member has
left.
"""


@asynccontextmanager
async def open_zeebe_cluster(
    node: Node,
    *,
    seeds: Sequence[str] = (),
    properties: Mapping[str, bytes | str] | None = None,
    settings: ClusterSettings | None = None,
    version: tuple[int, int, int] = VERSION,
    leave_timeout: float = LEAVE_TIMEOUT_SECONDS,
) -> AsyncIterator[ZeebeCluster]:
    """Make a node a member of a Zeebe cluster for the duration of an ``async with`` block.

    The member has the node's ``node_id`` (a broker's is its number) and advertised address. The
    node must accept Zeebe's protocol (``protocols=("zt/1", "zeebe")``), and the UDP port of the
    same number must be free.

    ``seeds`` are up to 64 contact points ``host:port``. ``properties`` are strings of at most 32
    KiB in total. ``settings`` has Zeebe's defaults. Zeebe treats a changed ``version`` as another
    member.

    Zeebe's gossip is not authenticated: anyone who can reach the UDP port can forge it. On exit the
    member announces that it leaves, for up to ``leave_timeout`` seconds, even if the block is
    cancelled. Raises `ConfigurationError` for invalid arguments.
    """
    seeds = base.seed_list(seeds)
    cluster = ZeebeCluster(
        node,
        seeds=[host_port(seed) for seed in seeds],
        properties=_texts(properties),
        settings={} if settings is None else asdict(settings),
        version=version,
    )
    try:
        await cluster._open()
        cluster._watch_seeds(seeds)
        yield cluster
    finally:
        await cluster._shut_down(leave_timeout)


class ZeebeCluster(base.Cluster):
    """A node's cluster membership over Zeebe's SWIM protocol."""

    def __init__(self, node: Node, **settings: Any) -> None:
        address, bound = _addresses(node)
        self._machine = ZeebeMembers(
            cluster=node.cluster,
            name=node.node_id,
            address=address,
            wall_ms=time.time_ns() // 1_000_000,
            seed=secrets.randbits(64),
            now=time.monotonic(),
            **settings,
        )
        super().__init__(node, _member(self._machine.own))
        self._background = node._driver.Background(self._failed)
        self._peers: dict[str, Peer] = {}
        self._closed = self._was_converged = False
        self._datagrams = Datagrams(self._background, *bound)

    async def converged(self) -> None:
        """Wait until another member's view matches the local one.

        If no seed replies, it keeps waiting. Raises `Closed` once this member has left.
        """
        self._check_member()
        while not self._machine.is_converged:
            await self._changed()
            self._check_member()

    def update_properties(self, properties: Mapping[str, bytes | str]) -> Done:
        """Replace this member's properties: strings of at most 32 KiB in total.

        It takes effect immediately; awaiting the result is optional. Zeebe's own members keep
        properties that are omitted. Raises `ConfigurationError` for invalid properties, and
        `Closed` once this member has left.
        """
        self._check_member()
        self._machine.update_properties(time.monotonic(), _texts(properties))
        self._step()
        return Done()

    async def leave(self) -> None:
        """Leave the cluster, and wait until that is announced. Cancelling does not stop it.

        Zeebe's protocol has no leave message. The member declares itself dead instead, which the
        others accept immediately.
        """
        self._machine.leave()
        self._step()
        while not self._ended:
            await self._changed()

    def rotate_key(self, key: bytes) -> KeyRotation:  # noqa: ARG002
        """Raise `NotSupported`: Zeebe's gossip has no key."""
        raise NotSupported("Zeebe's gossip is not sealed: there is no key to rotate")

    def _dropped(self) -> dict[str, int]:
        counted = self._machine.statistics()
        return {
            "malformed": counted["datagrams_dropped"],
            "stale": counted["stale"],
            "refused": counted["refused"],
            "unsent": self._datagrams.lost,
        }

    def statistics(self) -> ClusterStatistics:
        """Return counters since the cluster was opened."""
        counted = self._machine.statistics()
        return ClusterStatistics(
            members=len(self.members),
            datagrams_sent=counted["datagrams_sent"],
            bytes_sent=self._datagrams.bytes_sent,
            datagrams_received=self._datagrams.received,
            bytes_received=self._datagrams.bytes_received,
            dropped=without_zeros(self._dropped()),
            probes=counted["probes"],
            probes_failed=counted["probes_failed"],
            suspicions=counted["suspicions"],
            refutations=counted["refutations"],
            deaths=counted["deaths"],
            syncs=counted["syncs"],
            streams=len(self._peers),
        )

    async def _open(self) -> None:
        await self._background.open(self._on_timeout, self._datagrams.socket, self._read)
        for subject in (PROBE, SYNC):
            self.node.handle(subject, functools.partial(self._handle_direct, subject))
        self.node.handle(PROBE_REQUEST, self._relay)
        if host_port(self.own.address)[0] in ("0.0.0.0", "::"):  # noqa: S104
            text = "%s advertises %s, which other hosts cannot dial: set advertise="
            self._report.log(logging.WARNING, text, self.own.address)
        self._step()

    async def _shut_down(self, timeout: float) -> None:
        """Announce that this member leaves, even if cancelled, and stop all background work."""
        try:
            if not self._ended:
                self._machine.leave()
                self._step()
            await self._until_ended(timeout)
        finally:
            self._closed = True
            try:
                await self._background.close()
            finally:
                self._release()

    def _release(self) -> None:
        self._datagrams.socket.close()
        for peer in self._peers.values():
            peer._close()
        if not self._ended:
            self._end(None)

    def _failed(self, error: Exception) -> None:
        """End the membership after one of its background tasks has failed."""
        if not self._ended:
            failure = Error("the membership has failed: this node is no longer a member")
            failure.__cause__ = error
            self._machine.leave()
            self._end(failure)

    def _step(self) -> None:
        """Process the state machine's events, requests and datagrams, and rearm its timer."""
        if self._closed or self._ended:
            return
        machine = self._machine
        is_converged = machine.is_converged
        changed = is_converged != self._was_converged
        self._was_converged = is_converged
        self._has_joined |= is_converged
        while (reported := machine.poll_event()) is not None:
            changed = True
            self._roster.put(_member(reported))
        former = self.own
        self._roster.put(_member(machine.own))
        changed |= self.own != former
        while (request := machine.poll_request()) is not None:
            self._background.start(self._request_in_background, request)
        while (datagram := machine.poll_transmit()) is not None:
            self._datagrams.send(*datagram)
        deadline = machine.poll_timeout()
        rest = None if deadline is None else max(0.0, deadline - time.monotonic())
        self._background.arm(rest)
        if machine.is_departed:
            self._end(None)
        elif changed:
            self._notifier.notify()

    def _on_timeout(self) -> None:
        self._machine.handle_timeout(time.monotonic())
        self._step()

    def _read(self) -> None:
        for data in self._datagrams.read():
            self._machine.handle_datagram(time.monotonic(), data)
        self._step()

    def _handle_direct(self, subject: str, message: Message) -> bytes:
        answer = self._handle_request(subject, message)
        assert isinstance(answer, bytes), "only a probe for somebody else waits"
        return answer

    async def _relay(self, message: Message) -> bytes | None:
        """Handle an indirect probe: probe a member on behalf of the requester."""
        answer = self._handle_request(PROBE_REQUEST, message)
        return answer if isinstance(answer, bytes) else await self._run_request(answer)

    def _handle_request(self, subject: str, message: Message) -> bytes | Request:
        try:
            return self._machine.handle_request(time.monotonic(), subject, message.payload)
        except ValueError as error:
            raise error_reply(REFUSED_CODE, str(error)) from None
        finally:
            self._step()

    async def _request_in_background(self, request: Request) -> None:
        await self._run_request(request)

    async def _run_request(self, request: Request) -> bytes | None:
        """Send a request of the state machine, and report its reply or failure back to it."""
        token, host, port, subject, payload, timeout = request
        reply = None
        try:
            reply = await self._fetch(host, port, subject, payload, timeout)
        finally:
            answer = self._machine.handle_reply(time.monotonic(), token, reply)
            self._step()
        return answer

    async def _fetch(
        self, host: str, port: int, subject: str, payload: bytes, timeout: float
    ) -> bytes | None:
        """Send a request over a cached or new connection. Return `None` after any failure.

        A connection is closed after a failure, so that a restarted member is not asked over a stale
        one. Zeebe's own members dial for each request.
        """
        address = _address(host, port)
        deadline = time.monotonic() + timeout
        try:
            kept = self._peers.pop(address, None)
            peer = kept or self.node._dial(address, False, "zeebe")
        except Error:
            return None
        reply = None
        try:
            if await self._is_open(peer, timeout):
                rest = max(0.0, deadline - time.monotonic())
                reply = await peer.request(subject, payload, timeout=rest)
        except Error:
            return None
        finally:
            if reply is None:
                peer._close()
        if reply is not None:
            self._keep(address, peer)
        return reply

    async def _is_open(self, peer: Peer, timeout: float) -> bool:
        opening = peer._opening()
        return opening is None or await self.node._driver.wait_bounded(
            opening, timeout, shield=False
        )

    def _keep(self, address: str, peer: Peer) -> None:
        other = self._peers.pop(address, None)
        if other is not None and other is not peer:
            other._close()
        self._peers[address] = peer
        while len(self._peers) > CONNECTIONS_MAX or (self._closed and self._peers):
            self._peers.pop(next(iter(self._peers)))._close()


def _member(reported: tuple[Any, ...]) -> Member:
    name, host, port, state, generation, incarnation, properties = reported
    address = _address(host, port)
    return Member(name, address, state, generation, incarnation, MappingProxyType(properties))


def _address(host: str, port: int) -> str:
    return f"[{host}]:{port}" if ":" in host or host == "unix" else f"{host}:{port}"


def _addresses(node: Node) -> tuple[tuple[str, int], tuple[str, int]]:
    """Return the node's advertised address and its bound address."""
    node._check_own_port()
    address, takes_zeebe = node._advertised()
    if not node.address:
        raise ConfigurationError("a member must listen: open its node with an address")
    if not takes_zeebe:
        text = 'a Zeebe member must accept its protocol: set protocols=("zt/1", "zeebe")'
        raise ConfigurationError(text)
    return host_port(address), host_port(node.address)


def _texts(properties: Mapping[str, bytes | str] | None) -> dict[str, str]:
    try:
        return {key: value.decode() for key, value in base.encoded(properties).items()}
    except UnicodeDecodeError:
        raise ConfigurationError("properties of a Zeebe member must be texts in UTF-8") from None
