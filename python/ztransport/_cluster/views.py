"""The values that a membership reports: members, their events, and its statistics."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from types import MappingProxyType
from typing import Final, Literal

from ztransport._base.public import public
from ztransport._cluster.broker_info import BrokerInfo, broker_info

MemberState = Literal["alive", "suspect", "dead", "left"]
"""A member's state. ``alive`` and ``suspect`` count as present."""

EventKind = Literal["joined", "left", "failed", "suspected", "updated"]
"""The kind of a membership change. ``updated`` also reports the end of a suspicion."""

_PRESENT: Final = frozenset({"alive", "suspect"})

_OBSERVER_PROPERTY: Final = "zt/observer"
"""The reserved property that marks ``ztransport members``."""


@public("ztransport")
@dataclass(frozen=True, slots=True)
class Member:
    """A member's entry in the local view."""

    name: str
    """The member's unique name: 1 to 255 bytes of UTF-8."""
    address: str
    """The member's advertised address, ``host:port``."""
    state: MemberState
    """The member's state: ``alive``, ``suspect``, ``dead`` or ``left``."""
    generation: int
    """The member's generation, which increases when it restarts."""
    incarnation: int
    """The member's SWIM incarnation, which increases with each refutation or update."""
    properties: Mapping[str, bytes] = field(hash=False)
    """The key-value pairs that the member advertises."""

    @property
    def is_present(self) -> bool:
        """Whether it counts as a member: it is alive, or suspected and may refute."""
        return self.state in _PRESENT

    @property
    def _is_observer(self) -> bool:
        """Whether it only watches the cluster, so that no other member counts it."""
        return _OBSERVER_PROPERTY in self.properties

    @property
    def broker_info(self) -> BrokerInfo | None:
        """The member's partitions, roles and terms if it is a Zeebe broker, else `None`.

        Raises `ProtocolError` if the property is malformed.
        """
        return broker_info(self.properties)


@public("ztransport")
@dataclass(frozen=True, slots=True)
class MemberEvent:
    """A change of one member."""

    kind: EventKind
    """The kind of change, such as ``joined`` or ``failed``."""
    member: Member
    """The member after the change."""


@public("ztransport")
@dataclass(frozen=True, slots=True)
class RotationProgress:
    """The progress of a key rotation, as this member sees it."""

    epoch: int
    """The number of the newest key, modulo 256."""
    is_running: bool
    """Whether this member still holds the old cluster key."""
    present: int
    """Members present, this one among them. Observers do not count."""
    installed: int
    """Members that have the newest key."""
    ready: int
    """The number of members that know that all others have installed the newest key."""
    laggards: tuple[str, ...]
    """The names of up to 32 members that block the rotation: they lack the newest key, or were
    given another one.
    """


@public("ztransport")
@dataclass(frozen=True, slots=True)
class ClusterStatistics:
    """Counters since the cluster was opened. Those that a protocol lacks stay 0."""

    members: int = 0
    """Members present now, this one among them."""
    health: int = 0
    """This member's local health score (from SWIM's Lifeguard extension): 0 is healthy, 8 the
    worst.
    """
    loop_lag_ms: float = 0.0
    """The event loop's response time at the last check, or its current delay."""
    datagrams_sent: int = 0
    """Messages sent, over either transport."""
    bytes_sent: int = 0
    """Bytes sent, excluding lower layers."""
    datagrams_received: int = 0
    """Messages received, dropped ones included."""
    bytes_received: int = 0
    """Bytes received, excluding lower layers."""
    dropped: Mapping[str, int] = field(default_factory=lambda: MappingProxyType({}), hash=False)
    """Messages dropped, by reason; reasons that did not occur are left out."""
    probes: int = 0
    """Probes started."""
    probes_failed: int = 0
    """Probes without a reply."""
    suspicions: int = 0
    """Suspicions raised by this member or learned from others."""
    refutations: int = 0
    """Suspicions or death reports about this member that it has refuted."""
    deaths: int = 0
    """Members declared dead after their suspicion timed out."""
    syncs: int = 0
    """Anti-entropy exchanges started."""
    rumours_sent: int = 0
    """Membership updates (rumours) piggybacked on sent messages."""
    streams: int = 0
    """The number of connections that this member has dialled and uses for membership traffic."""
    rotation: RotationProgress | None = None
    """The progress of key rotation; `None` for plaintext gossip."""


def without_zeros(counts: Mapping[str, int]) -> Mapping[str, int]:
    """Return the counts that are not 0, for `ClusterStatistics.dropped`."""
    return MappingProxyType({name: count for name, count in counts.items() if count})
