"""`open_cluster`, and membership over the native gossip protocol."""

from __future__ import annotations

import dataclasses
from collections.abc import AsyncIterator, Generator, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from types import MappingProxyType
from typing import Any, Final, Literal

from ztransport._backends import resolver
from ztransport._base.public import public
from ztransport._cluster import base
from ztransport._cluster.base import LEAVE_TIMEOUT_SECONDS, Cluster, KeyRotation
from ztransport._cluster.report import EPOCHS
from ztransport._cluster.views import ClusterStatistics, Member, RotationProgress, without_zeros
from ztransport._cluster.zeebe import open_zeebe_cluster
from ztransport._core.node import Node
from ztransport._core.shutdown import wait_drain_over
from ztransport._core.stream import Done
from ztransport._errors import Closed, ConfigurationError, Error
from ztransport._ztransport import Membership
from ztransport.config import (
    DAY_MS,
    ClusterSettings,
    NativeClusterSettings,
    check_range,
    check_seconds,
    check_type,
)

Sealing = Literal["cluster-key", "none"]
"""How gossip is protected: encrypted with the cluster key, or not at all, which must be chosen
explicitly with ``none``.
"""

Transport = Literal["udp", "tcp"]
"""The transport for gossip: UDP, or the node's connections."""

ClusterProtocol = Literal["zt/1", "zeebe"]
"""The membership protocol."""

PROBE_TIMEOUT_MS_MIN: Final = 50
"""The lower bound of the native protocol's adaptive probe timeout, unless
`ClusterSettings.probe_timeout_ms` is lower still.
"""

FAILURE_TIMEOUT_MS_MAX: Final = 600_000
SYNC_INTERVAL_MS_MIN: Final = 100
"""Limits on `ClusterSettings` that apply only to the native protocol, and are stricter than those
for Zeebe's.
"""

_LAGGARDS_MAX: Final = 32


@public("ztransport")
@asynccontextmanager
async def open_cluster(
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
) -> AsyncIterator[Cluster]:
    """Make a node a member of its cluster for the duration of an ``async with`` block.

    The member has the node's ``node_id`` and advertised address, and gossips on the UDP port of the
    same number. ``seeds`` are up to 64 ``host:port`` addresses of members. One reachable seed is
    enough, and the node's own address may be among them. The first member needs none.

    ``key`` is 32 random bytes that all members share. For plaintext gossip, pass ``sealing="none"``
    instead. ``key_epoch`` counts the key's rotations modulo 256, and a member that joins adopts the
    cluster's count. ``properties`` are at most 768 bytes in total; strings are sent as UTF-8.

    With ``transport="tcp"``, gossip uses the node's connections instead of UDP. Members of both
    kinds interoperate, so a cluster can switch one member at a time.

    ``protocol="zeebe"`` joins a Zeebe 8.5 cluster, whose gossip is plaintext. The node must accept
    Zeebe's protocol, and properties are strings of at most 32 KiB in total. ``key``,
    ``sealing="cluster-key"`` and ``transport="tcp"`` are not supported.

    On exit the member announces that it leaves, for up to ``leave_timeout`` seconds, even if the
    block is cancelled. Raises `ConfigurationError` for invalid arguments.

    Of two members with one ``node_id``, one is expelled, and its `Cluster` raises
    `ConfigurationError`. A draining member instead gives its name up to a replacement: it stops
    gossiping, its groups keep their last peers, and its waits raise `Closed`. Closing the node
    before this block ends also ends the membership with `Closed`.

    A member whose certificate lacks its address advertises a name from it, for the others to
    verify: the host of ``advertise``, the ``node_id``, or else any name without a wildcard. That
    name counts against the size of the properties. A seed's certificate may also be valid for the
    seed's host name.

    Gossip opens connections of its own, which count towards `Limits.connections_max`. `Node.peers`
    omits them, except incoming ones with ``transport="tcp"``, which take no calls.

    A member on ``[::]`` gossips over IPv4 and IPv6. Gossip carries no zones, so with link-local
    addresses listen on ``[fe80::1%eth0]:9000``, and add the zone to `Member.address` before you
    dial it.
    """
    check_type("settings", settings, ClusterSettings)
    check_seconds("leave_timeout", leave_timeout)
    if protocol == "zeebe":
        _check_zeebe_arguments(key, sealing, transport)
        joined = open_zeebe_cluster(
            node,
            seeds=seeds,
            properties=properties,
            settings=settings,
            leave_timeout=leave_timeout,
        )
        async with joined as zeebe:
            yield zeebe
        return
    if protocol != "zt/1":
        raise ConfigurationError(f"protocol must be 'zt/1' or 'zeebe', not {protocol!r}")
    if transport not in ("udp", "tcp"):
        raise ConfigurationError(f"transport must be 'udp' or 'tcp', not {transport!r}")
    check_range("key_epoch", key_epoch, 0, 0xFF)
    node._check_own_port()
    advertised = await resolver.places(node._advertised()[0], node._driver.look_up)
    seeds = base.seed_list(seeds)
    cluster = NativeCluster(
        node,
        base.encoded(properties),
        advertised=advertised,
        seeds=seeds,
        key=None if key is None else base.key_bytes(key),
        key_epoch=key_epoch,
        sealing=sealing,
        streams_only=transport == "tcp",
        settings=native(settings),
    )
    try:
        await cluster._opened()
        cluster._watch_seeds(seeds)
        yield cluster
    finally:
        await cluster._shut_down(leave_timeout)


def _check_zeebe_arguments(
    key: bytes | None, sealing: Sealing | None, transport: Transport
) -> None:
    if key is not None or sealing not in (None, "none"):
        raise ConfigurationError("Zeebe's gossip is not sealed: omit key and sealing")
    if transport != "udp":
        raise ConfigurationError("Zeebe 8.5 gossips only over UDP: omit transport")


def native(settings: ClusterSettings | None) -> dict[str, int]:
    """Convert `ClusterSettings` for the native gossip protocol; `None` keeps its defaults."""
    if settings is None:
        return {}
    if isinstance(settings, NativeClusterSettings):
        timeout_ms = min(settings.probe_timeout_ms, settings.probe_interval_ms)
        return _timings(dataclasses.replace(settings, probe_timeout_ms=timeout_ms))
    # Zeebe's failure timeout is fixed, however few members confirm a suspicion.
    return {**_timings(settings), "suspicion_ceiling": 1}


def _timings(settings: ClusterSettings) -> dict[str, int]:
    # The native protocol accepts narrower ranges for these settings than Zeebe's does.
    for name, least, most in (
        ("probe_timeout_ms", 1, settings.probe_interval_ms),
        ("failure_timeout_ms", 0, FAILURE_TIMEOUT_MS_MAX),
        ("sync_interval_ms", SYNC_INTERVAL_MS_MIN, DAY_MS),
    ):
        check_range(name, getattr(settings, name), least, most)
    return {
        "gossip_interval_ms": settings.gossip_interval_ms,
        "gossip_fanout": settings.gossip_fanout,
        "probe_interval_ms": settings.probe_interval_ms,
        "probe_timeout_ms_max": settings.probe_timeout_ms,
        "probe_timeout_ms_min": min(PROBE_TIMEOUT_MS_MIN, settings.probe_timeout_ms),
        "helpers": settings.suspect_probes,
        "suspicion_floor_ms": settings.failure_timeout_ms,
        "sync_interval_ms": settings.sync_interval_ms,
    }


class NativeCluster(base.Cluster):
    """A node's cluster membership over the native gossip protocol (docs/protocol/gossip.md)."""

    def __init__(self, node: Node, properties: Mapping[str, bytes], **settings: Any) -> None:
        super().__init__(node, Member(node.node_id, "", "alive", 0, 0, properties))
        # True once the engine has freed this membership, after which its statistics cannot be read.
        self._is_released = False
        # How far the epochs have moved from `key_epoch`, because other members had other numbers.
        self._epoch_shift = 0
        self._core = Membership(
            node, properties=dict(properties), changed=self._apply_changes, **settings
        )

    async def converged(self) -> None:
        """Wait until this member has joined and its view matches those it receives.

        The views must have matched for one dissemination time; changes of properties do not restart
        the wait. If no seed replies, it keeps waiting. Raises `Closed` once this member has left.
        """
        while not self._is_converged():
            await self._next_change()

    def update_properties(self, properties: Mapping[str, bytes | str]) -> Done:
        """Replace this member's properties, at most 768 bytes in total.

        `own` has them immediately, and awaiting the result is optional. Of several quick updates,
        other members may see only the latest. Raises `ConfigurationError` for invalid properties,
        and `Closed` once this member has left.
        """
        self._check_member()
        encoded = base.encoded(properties)
        self._core.update_properties(dict(encoded))
        self._roster.put(replace(self.own, properties=encoded))
        self._notifier.notify()
        return Done()

    async def leave(self) -> None:
        """Leave the cluster, and wait until that is announced. Cancelling does not stop it.

        The announcement is retransmitted for several rounds. A member that is still joining first
        waits up to two seconds for its seed.
        """
        if not self._ended:
            self._core.leave()
        while not self._must_stop_waiting():
            await self._changed()

    def rotate_key(self, key: bytes) -> KeyRotation:
        """Start replacing the cluster key with ``key``, 32 random bytes, on this member.

        Call it on every member, in any order. Distribute the key over a channel that does not
        depend on the old one. The old key is discarded when all members have the same new one;
        await the result to wait for that. Repeating the call changes nothing. A member that cannot
        join waits only two seconds, so that it can catch up on further rotations.

        If members were given different keys, they list each other as `KeyRotation.laggards`: call
        it again with the right key where it was wrong. Otherwise it raises `ConfigurationError`
        during another rotation. Raises `Closed` once this member has left.
        """
        self._check_member()
        # The last rotation may have finished without this loop having been notified yet.
        self._report_rotation()
        epoch, is_new = self._core.install_key(base.key_bytes(key))
        if is_new:
            self._report.rotation_began((epoch + self._epoch_shift) % EPOCHS)
        return _Rotation(self, epoch)

    def statistics(self) -> ClusterStatistics:
        """Return counters since the cluster was opened.

        Raises `Closed` once the block of `open_cluster` has ended or the node is closed.
        """
        self._check_not_released()
        counted = self._core.statistics()
        counted["dropped"] = without_zeros(counted["dropped"])
        return ClusterStatistics(**counted, rotation=self._rotation())

    def _dropped(self) -> dict[str, int]:
        return dict(self._core.statistics()["dropped"])

    def _has_met_itself(self) -> bool:
        return "reflected" in self.statistics().dropped

    def _check_not_released(self) -> None:
        if self._is_released:
            text = "the counters of a membership end with it: read them inside the block of"
            raise Closed(f"{text} open_cluster, before its node is closed")

    def _node_closed(self) -> None:
        self._is_released = True
        if self._is_replaced and not self._ended:
            self._end(None)
        super()._node_closed()

    def _reported_rotation(self) -> RotationProgress | None:
        """Return the gossip thread's view of the rotation, and follow its renumbering of keys."""
        if (reported := self._core.rotation()) is None:
            return None
        shift, progress = reported[0], RotationProgress(*reported[1:])
        if shift != self._epoch_shift:
            change, self._epoch_shift = shift - self._epoch_shift, shift
            self._report.epochs_shifted(change, progress.epoch)
        return progress

    def _rotation(self) -> RotationProgress | None:
        self._check_not_released()
        if (progress := self._reported_rotation()) is None:
            return None
        if (epoch := self._report.pending_epoch) is None or epoch == progress.epoch:
            return progress
        # The gossip thread has not installed the key yet, and still reports the last rotation.
        others = [member.name for member in self.members if member is not self.own]
        return RotationProgress(epoch, True, len(others) + 1, 1, 0, tuple(others[:_LAGGARDS_MAX]))

    async def _opened(self) -> None:
        """Wait until the engine has reported this node's own member entry."""
        while self.own.generation == 0:
            await self._next_change()

    def _is_converged(self) -> bool:
        self._check_member()
        return self._has_joined and self._core.is_converged()

    async def _next_change(self) -> None:
        self._check_member()
        if self._must_stop_waiting():
            raise Closed("this member has given up its name to its replacement")
        await self._changed()

    def _apply_changes(self) -> None:
        members, has_joined, warnings, end = self._core.take()
        for name, address, state, generation, incarnation, properties in members:
            # The gossip thread's copy of this member's properties may be older than `own`.
            latest = self.own.properties if name == self.own.name else MappingProxyType(properties)
            self._roster.put(Member(name, address, state, generation, incarnation, latest))
        self._has_joined |= has_joined
        for kind, *values in warnings:
            self._report.warn(kind, values, self.own.address)
        self._report_rotation()
        if end == "replaced" and not self._is_replaced:
            self._is_replaced = True
            self.node._begin(self._end_with_drain)
        if end is None or end == "replaced" or self._ended:
            self._notifier.notify()
        else:
            self._end(self._reason(end))

    async def _end_with_drain(self) -> None:
        """Delay the end, because a program that sees it may unwind and cut its drain short."""
        await wait_drain_over(self.node)
        if not self._ended:
            self._end(None)

    def _report_rotation(self) -> None:
        if progress := self._reported_rotation():
            mismatched = self._core.mismatched()
            self._report.rotation_changed(progress, mismatched, has_joined=self._has_joined)

    def _reason(self, end: str) -> Error | None:
        if end == "left":
            return None
        if end == "failed":
            return Error("the gossip thread has failed: this node is no longer a member")
        if end == "key_retired":
            rotation = self._reported_rotation()
            assert rotation is not None, "a key was refused"
            return ConfigurationError(
                f"the cluster has rotated its key, and retires the one of epoch {rotation.epoch} "
                "that this member has: start with the new key and "
                f"key_epoch={(rotation.epoch + 1) % EPOCHS}"
            )
        name = self.node.node_id
        text = f"another member keeps the name {name!r}: give every node a node_id of its own"
        return ConfigurationError(text)

    async def _shut_down(self, timeout: float) -> None:
        """Announce that this member leaves, even if cancelled, and stop the gossip thread."""
        try:
            if not self._ended:
                self._core.leave()
                await self._until_ended(timeout)
        finally:
            self._core.close()
            self._is_released = True
            if not self._ended:
                self._end(None)


class _Rotation(KeyRotation):
    """A key rotation of the native protocol."""

    def __init__(self, cluster: NativeCluster, unshifted_epoch: int) -> None:
        self._cluster = cluster
        self._unshifted_epoch = unshifted_epoch

    @property
    def progress(self) -> RotationProgress:
        """The rotation's progress."""
        progress = self._cluster._rotation()
        assert progress is not None, "a rotation was begun"
        return progress

    def __await__(self) -> Generator[Any, Any, None]:
        """Wait until all members hold the new key and the old one is forgotten."""
        return self._finished().__await__()

    async def _finished(self) -> None:
        while not self._is_finished():
            await self._cluster._next_change()

    def _is_finished(self) -> bool:
        progress = self.progress
        epoch = (self._unshifted_epoch + self._cluster._epoch_shift) % EPOCHS
        return progress.epoch != epoch or not progress.is_running
