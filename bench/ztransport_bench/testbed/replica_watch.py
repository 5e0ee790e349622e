"""Verifies and watches the brokers of `--brokers` on their host, without their cooperation."""

from __future__ import annotations

import time
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

from ztransport_bench.host import activity
from ztransport_bench.host.errors import BenchError, HandlerError
from ztransport_bench.host.user_server import UserServer
from ztransport_bench.plan.variants import Variant
from ztransport_bench.testbed.tap.hop import Capture

NUMBER_VARIABLE = "BENCH_BROKER"
PEERS_VARIABLE = "BENCH_PEERS"
NODE_ID_PREFIX = "server-"
"""The start of a follower's node id, which is readable on a plaintext hop between brokers."""
SETTLE_S_MAX = 0.25
"""The longest wait for the followers to finish a window's work."""
SLICE_S = 0.25
"""The brokers' CPU time is read in slices of this length."""
IDLE_SLICES_MAX = 8
STARTING_NS = 25_000_000
"""A new broker that uses more than this in a slice may still be starting."""
LAG_SLICES = 4
"""A broker is still at work if it works in this many slices in a row after its load."""
IDLE_FACTOR = 3
"""A broker works in a slice if it uses this many times its idle CPU time, plus `WAKE_NS`."""
WAKE_NS = 50_000
"""The CPU time of one wake-up."""
OWN_NODE = (
    "two brokers have a connection that is not their given nodes', so it lacks the variant's TLS: "
    f"dial the addresses in {PEERS_VARIABLE}, from the node that the servicer is given"
)
BYPASS = (
    "a broker dials another directly, which bypasses the mesh's sidecars: dial only the addresses "
    f"in {PEERS_VARIABLE}"
)


def broker_environment(number: int, peers: Sequence[str]) -> dict[str, str]:
    """Return the environment that gives the user's broker its place in the cluster."""
    return {NUMBER_VARIABLE: str(number), PEERS_VARIABLE: " ".join(peers)}


def node_options(number: int) -> list[str]:
    """Return the options that identify one of the user's brokers. The first needs none."""
    return [f"--number={number}", f"--node-id={NODE_ID_PREFIX}{number}"] if number else []


@dataclass(slots=True)
class Replicas:
    """The running brokers of one variant, the first broker first."""

    ports: list[int] = field(default_factory=list)
    """Where their nodes listen."""
    servers: list[UserServer] = field(default_factory=list)
    """Their processes, if they run the user's code."""
    captures: dict[int, Capture] = field(default_factory=dict)
    """By a broker's number, what the other brokers have sent to it through a tap."""
    idle_ns: list[int] = field(default_factory=list)
    """What each of `servers` used in a slice before its first load; empty until `note_idle`."""
    _links: activity.Links = field(default_factory=activity.Links)

    def captured(self, marker: bytes) -> dict[int, dict[str, object]]:
        """Describe the security of the hop to each broker that another has dialled."""
        return {
            number: capture.found(marker)
            for number, capture in self.captures.items()
            if capture.has_traffic
        }

    def check_links(self, variant: Variant) -> bool:
        """Return whether two of the user's brokers are connected without a tap or a sidecar.

        Raises BenchError if they bypass the sidecars of a mesh, which spoils only this variant.
        Raises HandlerError if they bypass their given nodes, which spoils all variants.
        """
        links = self._links.between([server.tree.pids() for server in self.servers])
        node_ports = set(self.ports)
        for link_ports in links:
            if node_ports.isdisjoint(link_ports):
                raise HandlerError(OWN_NODE)
        if links and variant.has_sidecars:
            raise BenchError(BYPASS)
        return bool(links)

    def still_working(self) -> list[int]:
        """Return the numbers of the brokers that work in every slice after their load.

        A broker that waits for its disk uses little CPU time, but it never stops using some. So
        does the leader that gets its replies, and CPU time cannot tell the two apart.
        """
        working = list(range(len(self.idle_ns)))
        for _ in range(LAG_SLICES):
            if not working:
                break
            used_ns = _measure_slice_ns(self.servers)
            working = [
                number for number in working if _is_work(used_ns[number], self.idle_ns[number])
            ]
        return working


def note_idle(clusters: Iterable[Replicas]) -> None:
    """Measure what the new brokers of all variants use without load, as for heartbeats.

    Each start needs its own figures, because another broker may win its election. They must precede
    all load, even a warm-up, or the work on a backlog would count as idle.
    """
    new_clusters = [cluster for cluster in clusters if cluster.servers and not cluster.idle_ns]
    if not new_clusters:
        return
    servers = [server for cluster in new_clusters for server in cluster.servers]
    idle_ns = iter(_measure_idle_ns(servers))
    for cluster in new_clusters:
        cluster.idle_ns = [next(idle_ns) for _ in cluster.servers]


def _measure_idle_ns(servers: Sequence[UserServer]) -> list[int]:
    """Return the least that each server uses in a slice, once that has stopped falling.

    The first slices may hold the end of its start-up, and that would hide a lag later.
    """
    least_ns = _measure_slice_ns(servers)
    for _ in range(IDLE_SLICES_MAX - 1):
        if not any(least_ns):
            break
        used_ns = _measure_slice_ns(servers)
        has_fallen = any(map(_is_work, least_ns, used_ns))
        least_ns = list(map(min, least_ns, used_ns))
        if not has_fallen and max(least_ns) < STARTING_NS:
            break
    return least_ns


def _is_work(used_ns: int, idle_ns: int) -> bool:
    return used_ns > IDLE_FACTOR * idle_ns + WAKE_NS


def _measure_slice_ns(servers: Sequence[UserServer]) -> list[int]:
    """Wait for one slice, and return the CPU time that each server used in it."""
    trees = [server.tree for server in servers]
    before_ns = [tree.cpu_ns() for tree in trees]
    time.sleep(SLICE_S)
    return [tree.cpu_ns() - begun_ns for tree, begun_ns in zip(trees, before_ns, strict=True)]
