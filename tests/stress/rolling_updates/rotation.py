"""Rotates certificates and CAs while the nodes call each other."""

from __future__ import annotations

import datetime
import time
from contextlib import ExitStack
from pathlib import Path

import trio

import ztransport
from tests.stress.rolling_updates.cluster import MEMBERS, Cluster
from tests.stress.rolling_updates.findings import calls
from tests.support.checks import Finding
from tests.support.mount import issue
from ztransport.certs import Authority, Leaf, create_authority

__all__ = ["rotation"]

AGE_MS = 500
"""The maximum age of connections: short, so that every rotation step is met by new handshakes."""
IN_FORCE_S_MAX = 1.0
GIVE_UP_S = 10.0
POLL_S = 0.02
WARM_UP_S = 1.0


class Observer:
    """Opens new connections to see which certificate a member presents."""

    def __init__(self, node: ztransport.Node, cluster: Cluster) -> None:
        self._node, self._cluster = node, cluster
        self.waited_s: list[float] = []

    async def wait_for(self, name: str, end: datetime.datetime, since: float) -> None:
        """Dial a member until it presents the new certificate, and record how long that took.

        The new certificate is recognized by its expiry time, ``end``.
        """
        while time.monotonic() - since < GIVE_UP_S:
            began = time.monotonic()
            peer = await self._node.connect(self._cluster.addresses[name], pooled=False)
            shown = peer.certificate_not_after
            await peer.aclose()
            if shown == end:
                self.waited_s.append(began - since)
                return
            await trio.sleep(POLL_S)
        self.waited_s.append(GIVE_UP_S)


class Rotation:
    """The cluster's current CA, trust bundle and leaf certificates."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.authority = create_authority("rolling 0")
        self.trust = self.authority.certificate_pem
        self.number = 0
        self.leaves: dict[str, Leaf] = {}
        for name in MEMBERS:
            self.swap(name)

    def swap(self, name: str) -> datetime.datetime:
        """Give a member a new certificate, and return its unique expiry time."""
        self.number += 1
        self.leaves[name], end = issue(self.authority, self.number)
        self.place(name)
        return end

    def place(self, name: str) -> None:
        """Write a member's current certificate and the trust bundle to its files."""
        self.cluster.mounts[name].put(self.leaves[name], self.trust)

    def trust_all(self, *authorities: Authority) -> None:
        """Make every member trust exactly these CAs, and wait until each has reloaded its files."""
        self.trust = b"".join(one.certificate_pem for one in authorities)
        before = {name: self._reloads(name) for name in MEMBERS}
        for name in MEMBERS:
            self.place(name)
        for name in MEMBERS:
            while self._reloads(name) == before[name]:
                time.sleep(0.01)

    def _reloads(self, name: str) -> int:
        reloads: int = self.cluster.statistics(name)["tls_reloads"]
        return reloads


def rotation(folder: Path, swaps: int, authorities: int) -> list[Finding]:
    """Rotate certificates and CAs under load, and time how soon each new one is presented."""
    cluster = Cluster(folder, AGE_MS, callers=len(MEMBERS))
    state = Rotation(cluster)
    with ExitStack() as stack:
        stack.callback(cluster.kill)
        cluster.start(MEMBERS, (None, None))
        began = time.monotonic()
        observed = trio.run(_observe, state, swaps, authorities)
        cluster.stop_all()
        seconds = time.monotonic() - began
    called = calls(f"{swaps} swaps, {authorities} CAs", cluster.ended, seconds)
    return [*called, *_findings(cluster, observed, swaps)]


async def _observe(state: Rotation, swaps: int, authorities: int) -> list[float]:
    held: dict[str, Leaf] = {"leaf": state.leaves["a"]}
    tls = ztransport.TLSConfig(
        certificate_chain=lambda: held["leaf"].chain_pem,
        private_key=lambda: held["leaf"].key_pem,
        trust=(lambda: state.trust,),
    )
    async with ztransport.open_node(None, cluster="rolling", node_id="observer", tls=tls) as node:
        observer = Observer(node, state.cluster)
        await trio.sleep(WARM_UP_S)
        for index in range(swaps):
            name = MEMBERS[index % len(MEMBERS)]
            since = time.monotonic()
            await observer.wait_for(name, state.swap(name), since)
        for index in range(authorities):
            await _next_authority(state, index + 1, node, observer, held)
        return observer.waited_s


async def _next_authority(
    state: Rotation,
    number: int,
    node: ztransport.Node,
    observer: Observer,
    held: dict[str, Leaf],
) -> None:
    """Rotate the CA: trust the old and the new one, reissue the leaves, then drop the old one."""
    old, new = state.authority, create_authority(f"rolling {number}")
    await trio.to_thread.run_sync(state.trust_all, old, new)
    await node.reload_tls()
    state.authority = new
    for name in MEMBERS:
        since = time.monotonic()
        await observer.wait_for(name, state.swap(name), since)
    held["leaf"] = state.leaves["a"]
    await trio.to_thread.run_sync(state.trust_all, new)
    await node.reload_tls()


def _findings(cluster: Cluster, waited_s: list[float], swaps: int) -> list[Finding]:
    slowest = max(waited_s)
    dialled = sum(one["dialled"] for one in cluster.ended)
    refused = sum(one["tls_reload_failures"] for one in cluster.ended)
    figures: dict[str, object] = {"waited_s": waited_s}
    return [
        Finding(
            f"{len(waited_s)} new chains: presented in new handshakes",
            f"after {slowest:.2f} s at most",
            f"within {IN_FORCE_S_MAX:.0f} s",
            slowest <= IN_FORCE_S_MAX,
            figures,
            is_count=False,
        ),
        Finding("every new chain was presented", met=slowest < GIVE_UP_S),
        Finding(
            "connections made meanwhile between the nodes",
            f"{dialled} (each lives {AGE_MS} ms at most)",
            f"more than {swaps}",
            dialled > swaps,
        ),
        Finding("files that were refused", str(refused), "0", refused == 0),
    ]
