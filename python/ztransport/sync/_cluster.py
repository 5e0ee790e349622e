"""Cluster membership in the blocking API."""

from __future__ import annotations

import functools
import threading
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager

from ztransport import cluster as on_loop
from ztransport.cluster import ClusterProtocol, Sealing, Transport
from ztransport.cluster import _base as membership
from ztransport.cluster._base import LEAVE_TIMEOUT_SECONDS
from ztransport.cluster._views import ClusterStatistics, Member, MemberEvent, RotationProgress
from ztransport.config import ClusterSettings
from ztransport.sync._node import Node
from ztransport.sync._proxy import Handle, Opened, SharedExitStack
from ztransport.sync._reading import Iterating


class MemberEvents(Iterating[MemberEvent]):
    """An iterator over changes of other members, which ends when this member has left.

    It begins with ``joined`` for every member that is present already.
    """


class KeyRotation(Handle[membership.KeyRotation]):
    """A key rotation that was started on this member. It proceeds in the background."""

    __slots__ = ()

    @property
    def progress(self) -> RotationProgress:
        """The rotation's progress."""
        return self._loop.call(lambda: self._inner.progress)

    @property
    def laggards(self) -> tuple[str, ...]:
        """The names of up to 32 members that lack the new key, or were given another one."""
        return self.progress.laggards

    def wait(self) -> None:
        """Wait until all members have the same new key and the old one is discarded."""

        async def finished() -> None:
            await self._inner

        self._loop.run(finished)


class Cluster(Opened[membership.Cluster]):
    """A node's membership of a cluster, until it is closed or its node is."""

    __slots__ = ("_handling",)

    _handling: threading.local

    @property
    def members(self) -> tuple[Member, ...]:
        """The members present, alive or suspected, by name; this one is among them."""
        return self._loop.call(lambda: self._inner.members)

    @property
    def own(self) -> Member:
        """This member."""
        return self._loop.call(lambda: self._inner.own)

    def events(self) -> MemberEvents:
        """Read the changes of other members: ``for event in cluster.events()``."""
        events = self._loop.call(self._inner.events)
        events._is_of_handler = getattr(self._handling, "call", None) is not None
        return MemberEvents(self._loop, events.__anext__, events._put_back)

    def converged(self) -> None:
        """Wait until this member has joined and its view matches those it receives."""
        self._loop.run(self._inner.converged)

    def update_properties(self, properties: Mapping[str, bytes | str]) -> None:
        """Replace this member's properties, effective immediately."""
        self._loop.do(self._inner.update_properties, properties)

    def leave(self) -> None:
        """Leave the cluster, and wait until that is announced."""
        self._loop.do(self._inner.leave)

    def rotate_key(self, key: bytes) -> KeyRotation:
        """Start replacing the cluster key on this member with ``key``, 32 random bytes."""
        return KeyRotation(self._loop.call(self._inner.rotate_key, key), self._loop)

    def statistics(self) -> ClusterStatistics:
        """Return counters since the cluster was opened."""
        return self._loop.call(self._inner.statistics)


def open_cluster(
    node: Node,
    *,
    seeds: Sequence[str] = (),
    properties: Mapping[str, bytes | str] | None = None,
    key: bytes | None = None,
    sealing: Sealing | None = None,
    protocol: ClusterProtocol = "zt/1",
    transport: Transport = "udp",
    settings: ClusterSettings | None = None,
    key_epoch: int = 0,
    leave_timeout: float = LEAVE_TIMEOUT_SECONDS,
) -> Cluster:
    """Make a node a member of its cluster, with the parameters of `ztransport.open_cluster`.

    Use it in a ``with`` block, or keep it for as long as the node is open.
    """
    opened = functools.partial(
        on_loop.open_cluster,
        node._inner,
        seeds=seeds,
        properties=properties,
        key=key,
        sealing=sealing,
        protocol=protocol,
        transport=transport,
        settings=settings,
        key_epoch=key_epoch,
        leave_timeout=leave_timeout,
    )
    return node._loop.run(_open, node, opened)


async def _open(
    node: Node, opened: Callable[[], AbstractAsyncContextManager[membership.Cluster]]
) -> Cluster:
    stack = SharedExitStack()
    inner = await stack.enter_async_context(opened())
    node._stack.push_async_callback(stack.aclose)
    cluster = Cluster(inner, node._loop, stack)
    cluster._handling = node._handling
    return cluster
