"""The metrics of a node's membership, for `ztransport.metrics`."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Final

from ztransport._cluster.base import Cluster
from ztransport._cluster.report import EVENTS

if TYPE_CHECKING:
    from collections.abc import Iterator

    from ztransport._core.node import Node

GAUGES: Final = {
    "members": (
        "Members of the cluster, including this member. Observers are not counted",
        ("state",),
    ),
    "member_health": ("This member's local health score: 0 is healthy, 8 the worst", ()),
    "member_expelled": (
        (
            "1 if this node has lost its membership without asking to leave, for example because "
            "another member has the same name"
        ),
        (),
    ),
    "key_epoch": ("The epoch (sequence number) of this member's newest cluster key", ()),
    "key_rotation_running": (
        "1 during a key rotation, while this member still holds the old cluster key",
        (),
    ),
    "key_rotation_laggards": (
        (
            "Members that block a key rotation, because they lack the new cluster key or were "
            "given a different new key"
        ),
        (),
    ),
}
COUNTERS: Final = {
    "member_events": (
        "Times that another member joined, was suspected of having failed, failed or left",
        ("kind",),
    ),
    "key_rotations": ("Key rotations that have finished on this member", ()),
    "gossip_dropped": ("Gossip messages dropped, by reason", ("reason",)),
}


def samples(node: Node) -> Iterator[tuple[str, tuple[str, ...], float]]:
    """Yield the name, label values and value of each metric, if the node is a member."""
    clusters = [each for each in node._memberships if isinstance(each, Cluster)]
    if (cluster := next((each for each in clusters if not each._ended), None)) is None:
        if any(each._failure is not None for each in clusters):
            yield "member_expelled", (), 1
        return
    yield "member_expelled", (), 0
    states = Counter[str](each.state for each in cluster.members)
    for state in ("alive", "suspect"):
        yield "members", (state,), states[state]
    for kind in EVENTS:
        yield "member_events", (kind,), cluster._report.events[kind]
    counted = cluster.statistics()
    yield "member_health", (), counted.health
    for reason, count in cluster._dropped().items():
        yield "gossip_dropped", (reason,), count
    if (rotation := counted.rotation) is not None:
        yield "key_epoch", (), rotation.epoch
        yield "key_rotation_running", (), int(rotation.is_running)
        yield "key_rotation_laggards", (), rotation.present - rotation.installed
        yield "key_rotations", (), cluster._report.rotations
