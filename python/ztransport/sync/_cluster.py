"""Cluster membership in the blocking API."""

from __future__ import annotations

import functools
import threading
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from typing import TypeVar

from ztransport._base.public import public
from ztransport._cluster import base, native
from ztransport._cluster.base import LEAVE_TIMEOUT_SECONDS
from ztransport._cluster.native import ClusterProtocol, Sealing, Transport
from ztransport._cluster.views import ClusterStatistics, Member, MemberEvent, RotationProgress
from ztransport.config import ClusterSettings
from ztransport.sync._loop import BackgroundLoop
from ztransport.sync._node import Node
from ztransport.sync._proxy import Handle, Opened, SharedExitStack
from ztransport.sync._reading import Iterating

Result = TypeVar("Result")


def _is_handler(handling: threading.local) -> bool:
    return getattr(handling, "call", None) is not None


async def _wait_for_thread(is_handler: bool, wait: Callable[[], Awaitable[Result]]) -> Result:
    """Run ``wait`` in the loop for a thread, and mark the task if that thread runs a handler.

    A handler's wait must end when a restart replaces this member, or it would hold up the drain.
    """
    base.FOR_HANDLER.set(is_handler)
    return await wait()


@public("ztransport.sync")
class MemberEvents(Iterating[MemberEvent]):
    """An iterator over changes of other members, which ends when this member has left.

    It begins with ``joined`` for every member that is present already.
    """

    def __init__(
        self, loop: BackgroundLoop, events: base.MemberEvents, handling: threading.local
    ) -> None:
        super().__init__(loop, events.__anext__, events._put_back)
        self._handling = handling
        # Whether a handler owns the iterator is recorded now, because that handler may iterate in
        # another thread.
        self._is_of_handler = _is_handler(handling)

    def __next__(self) -> MemberEvent:
        """Return the next change. An interrupted call consumes none."""
        is_handler = self._is_of_handler or _is_handler(self._handling)
        return self._next(functools.partial(_wait_for_thread, is_handler, self._take))


@public("ztransport.sync")
class KeyRotation(Handle[base.KeyRotation]):
    """A key rotation that was started on this member. It proceeds in the background."""

    __slots__ = ("_handling",)

    _handling: threading.local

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

        self._loop.run(_wait_for_thread, _is_handler(self._handling), finished)


@public("ztransport.sync")
class Cluster(Opened[base.Cluster]):
    """A node's membership of a cluster, until it is closed or its node is."""

    __slots__ = ("_handling",)

    _handling: threading.local

    @property
    def members(self) -> tuple[Member, ...]:
        """The members present, alive or suspected, by name; this one is among them.

        The command ``ztransport members`` is no member, neither here nor in `events`.
        """
        inner = self._inner
        snapshot: tuple[Member, ...] | None = self._loop.read(
            inner.node.engine, inner._roster, "snapshot"
        )
        return snapshot or self._loop.call(lambda: inner.members)

    @property
    def own(self) -> Member:
        """This member."""
        own: Member = self._loop.read(self._inner.node.engine, self._inner._roster, "own")
        return own

    def events(self) -> MemberEvents:
        """Read the changes of other members: ``for event in cluster.events()``."""
        return MemberEvents(self._loop, self._loop.call(self._inner.events), self._handling)

    def converged(self) -> None:
        """Wait until this member has joined and its view matches those it receives.

        It waits for as long as no seed replies. So give the first member no seeds, or only its own
        address, as advertised or on loopback.
        """
        self._loop.run(_wait_for_thread, _is_handler(self._handling), self._inner.converged)

    def update_properties(self, properties: Mapping[str, bytes | str]) -> None:
        """Replace this member's properties, effective immediately."""
        self._loop.do(self._inner.update_properties, properties)

    def leave(self) -> None:
        """Leave the cluster, and wait until that is announced."""
        self._loop.do(_wait_for_thread, _is_handler(self._handling), self._inner.leave)

    def rotate_key(self, key: bytes) -> KeyRotation:
        """Start replacing the cluster key on this member with ``key``, 32 random bytes.

        A member that starts with the old key while that is being retired gets `ConfigurationError`.
        If one of two members fails with a wrong key, the other cannot tell which is right, and
        waits for up to 24 hours. A member that finishes a rotation to a wrong key before it learns
        of the right one must be restarted.
        """
        rotation = KeyRotation(self._loop.call(self._inner.rotate_key, key), self._loop)
        rotation._handling = self._handling
        return rotation

    def statistics(self) -> ClusterStatistics:
        """Return counters since the cluster was opened."""
        return self._loop.call(self._inner.statistics)

    def close(self) -> None:
        """Leave the cluster, and wait for up to ``leave_timeout`` until that is announced."""
        self._loop.do_close(_wait_for_thread, _is_handler(self._handling), self._stack.aclose)
        self._loop.log.flush()


@public("ztransport.sync")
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
        native.open_cluster,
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
    node: Node, opened: Callable[[], AbstractAsyncContextManager[base.Cluster]]
) -> Cluster:
    stack = SharedExitStack()
    inner = await stack.enter_async_context(opened())
    node._stack.push_async_callback(stack.aclose)
    cluster = Cluster(inner, node._loop, stack)
    cluster._handling = node._handling
    return cluster
