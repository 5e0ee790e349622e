"""One peer of a group: its address, its connections and its counters."""

from __future__ import annotations

import math
from contextlib import suppress
from typing import TYPE_CHECKING, NamedTuple

from ztransport._errors import ConnectFailed, Error
from ztransport._group import health
from ztransport._group.balancer import Endpoint
from ztransport._group.errors import detached
from ztransport._group.statistics import GroupPeerStatistics

if TYPE_CHECKING:
    from collections.abc import Iterable

    from ztransport._core.peer import Peer
    from ztransport._ztransport import Notifier


class Target(NamedTuple):
    """The address and identity of a replica. If any field changes, it counts as a new replica."""

    address: str
    server_name: str | None = None
    generation: int = 0
    node_id: str | None = None
    """The name that the node must give in its handshake, if the replica is a cluster member."""


class Replica(Endpoint):
    """One peer of a group, over all its connections."""

    __slots__ = ("peer", "spares")

    def __init__(self, name: str, target: Target, dialled: Notifier) -> None:
        super().__init__(name)
        self.target = target
        self.peer: Peer | None = None
        """The connection in use, or the one being dialled. The extension reads it by name."""
        self.spares: list[Peer] = []
        """More connections, for when `peer` is at a gRPC server's limit of concurrent calls."""
        self.is_widening = False
        self.health: health.Health | None = None
        """The verdict of the last health check; `None` before the first."""
        self.check: health.Check | None = None
        """The health check that is outstanding, on any of the replica's connections."""
        self.activity = health.Activity()
        self.succeeded_at = -math.inf
        self.rejecting_since = math.inf
        """When the latest run of rejections began; infinite once a success has interrupted it."""
        self.is_pending = True
        """Whether the replica's first dial, or its first since a lost connection, is still running.
        """
        self.dialled = dialled
        """Wakes its waiters when `is_pending` ends, so that no other replica's dial does."""
        self.is_removed = False
        self.is_probed = False
        self.last_error: Error | None = None
        self.errors = self.timeouts = self.ejections = 0
        self.retries = self.retries_denied = 0
        self._others_at_timeout: tuple[int, int] | None = None
        """The other replicas' replies and timeouts, as counted at this one's last timeout."""

    @property
    def is_down(self) -> bool:
        """Whether a failed check has ejected the server, as opposed to an unanswered one."""
        return self.is_unhealthy and self.health in ("unavailable", "not serving")

    @property
    def is_usable(self) -> bool:
        """Whether a call could be sent now. `connection` in the extension has the same rule."""
        return self.is_connected and self.peer is not None and self.peer._takes_calls

    @property
    def load(self) -> int:
        """The running calls or the open streams, whichever are more; the edge's may be both."""
        peer = self.peer
        return max(self.running, peer._streams_open if peer and peer._takes_calls else 0)

    def connection(self) -> Peer | None:
        """Return the connection for the next call."""
        if self.spares and self.peer is not None and not self.peer._has_capacity:
            usable = (each for each in self.spares if each._takes_calls and each._has_capacity)
            return next(usable, self.peer)
        return self.peer

    def poll_streams(self, now: float) -> None:
        """Update `activity` with the messages that have arrived on streams."""
        count = 0
        for peer in filter(None, (self.peer, *self.spares)):
            with suppress(Error):  # The connection has ended.
                count += peer.statistics().received.streams.messages
        self.activity.count_stream_messages(now, count)

    def note_error(self, error: Error) -> None:
        """Keep a copy of the last error."""
        self.last_error = detached(error)

    def times_out_alone(self, replicas: Iterable[Replica]) -> bool:
        """Note a timeout, and return whether the others have only had replies since the last one.

        That tells a proxy whose upstream connection has stalled from a frozen upstream.
        """
        others = [each for each in replicas if each is not self]
        replies = sum(each.calls - each.errors - each.running for each in others)
        timeouts = sum(each.timeouts for each in others)
        before, self._others_at_timeout = self._others_at_timeout, (replies, timeouts)
        return before is not None and replies > before[0] and timeouts == before[1]

    def check_name(self, peer: Peer) -> None:
        """Close a new connection and raise if another node has taken over the member's address."""
        if self.target.node_id not in {None, peer.node_id}:
            peer._close()
            address = self.target.address
            raise ConnectFailed(f"{address} belongs to {peer.node_id!r} now, not to {self.name!r}")

    def unreachable(self) -> Error:
        """Return the error of a call that was not sent because there is no connection."""
        error = self.last_error
        if error is None or not error.retry_safe or self.is_pending:
            return ConnectFailed(f"{self.name} is not connected")
        return detached(error)

    def statistics(self) -> GroupPeerStatistics:
        """Return the state and the counters."""
        return GroupPeerStatistics(
            state=("ejected" if self.is_ejected else "healthy")
            if self.is_connected
            else "disconnected",
            calls_in_flight=self.running,
            calls=self.calls,
            errors=self.errors,
            timeouts=self.timeouts,
            retries=self.retries,
            retries_denied=self.retries_denied,
            ejections=self.ejections,
            last_error="" if self.last_error is None else described(self.last_error),
        )


def described(error: Error) -> str:
    """Return an error's class and cause, in one line."""
    return f"{type(error).__name__}: {error.cause}"
