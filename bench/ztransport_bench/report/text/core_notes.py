"""Says which cores the servers had for a throughput figure, and whether proxies shared them."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from ztransport_bench.host.placement import FOLLOWER_SIDECARS, SIDECAR_ROLES
from ztransport_bench.plan.variants import VARIANTS
from ztransport_bench.record import Record
from ztransport_bench.record.recorded_cores import broker_count, core_of, server_cores
from ztransport_bench.record.scenario import scenario_of
from ztransport_bench.report.format import words
from ztransport_bench.stats.statistics import Scene
from ztransport_bench.stats.sweep import Sweep


class _Cores(NamedTuple):
    """How many cores some servers had, and whether each kind of proxy ran on one of them."""

    server_count: int
    is_shared_by_proxy: dict[str, bool]


def sentences(manifest: Record, scenes: Sequence[Scene]) -> str:
    """Describe the cores of some results; empty for external targets, whose cores are unknown."""
    cores_by_subject: dict[str, _Cores] = {}
    for scene in scenes:
        if scene.has_targets:
            continue
        servers = server_cores(manifest, scene.workload)
        is_cluster = scene.workload in scenario_of(manifest).cluster
        subject = "A cluster's servers" if is_cluster else "The other servers"
        cores = cores_by_subject.setdefault(subject, _Cores(len(servers), {}))
        for role, proxy in _proxies(manifest, scene):
            # A kind of proxy shares a core if it did so in any role or scene.
            if not cores.is_shared_by_proxy.get(proxy):
                cores.is_shared_by_proxy[proxy] = core_of(manifest, scene.workload, role) in servers

    clauses = {subject: _describe(cores) for subject, cores in cores_by_subject.items()}
    distinct_clauses = set(clauses.values())
    if len(distinct_clauses) == 1:
        return f"The servers {distinct_clauses.pop()}."
    return " ".join(f"{subject} {clause}." for subject, clause in clauses.items())


def one_core(manifest: Record, sweep: Sweep, scenes: Sequence[Scene]) -> str:
    """Say, as a clause, that servers and proxies all had the same core; empty if they had not."""
    if not scenes or sweep.has_targets:
        return ""
    proxies = []
    for scene in scenes:
        cores = set(server_cores(manifest, scene.workload))
        cores |= {core_of(manifest, scene.workload, role) for role, _ in _proxies(manifest, scene)}
        if len(cores) > 1:
            return ""
        proxies += [words.proxy(costs.variant) for costs in scene.costs]
    has_proxies = any(any(_proxies(manifest, scene)) for scene in scenes)
    if sweep.program and has_proxies:
        names = [sweep.program, *dict.fromkeys(filter(None, proxies))]
        return f"{words.listed(names)} shared one core"
    if has_proxies:
        return "Servers and proxies shared one core"
    server = sweep.program or ("The servers" if sweep.has_gateway else "The server")
    return f"{server} had one core"


def with_effect(manifest: Record, scenes: Sequence[Scene]) -> str:
    """Like `sentences`, and warn if a proxy was measured on a server's core."""
    text = sentences(manifest, scenes)
    if any(is_shared(manifest, scene) for scene in scenes):
        text += " That slows the proxies."
    return text


def is_shared(manifest: Record, scene: Scene) -> bool:
    """Whether any proxy ran on a server's core."""
    servers = server_cores(manifest, scene.workload)
    return any(
        core_of(manifest, scene.workload, role) in servers for role, _ in _proxies(manifest, scene)
    )


def _proxies(manifest: Record, scene: Scene) -> Iterator[tuple[str, str]]:
    """Yield the role and the description of each proxy on the server's side."""
    for costs in scene.costs:
        variant = VARIANTS.get(costs.variant)
        if variant is None:
            continue
        if variant.has_front:
            yield "server_proxy", "the proxy in front"
        if variant.has_sidecars:
            follower_count = broker_count(manifest, scene.workload) - 1
            for role in (*SIDECAR_ROLES, *FOLLOWER_SIDECARS[:follower_count]):
                yield role, "each sidecar"


def _describe(cores: _Cores) -> str:
    """Say which cores some servers had, as a sentence without its subject."""
    text = "had 1 core" if cores.server_count == 1 else f"had {cores.server_count} cores"
    proxies = cores.is_shared_by_proxy
    sharing = words.listed([proxy for proxy in proxies if proxies[proxy]])
    apart = words.listed([proxy for proxy in proxies if not proxies[proxy]])
    if apart and sharing:
        return f"{text}, shared with {sharing}; {apart} had its own core"
    if apart:
        return f"{text}; {apart} had its own core"
    if sharing:
        return f"{text}, shared with their proxies"
    return text
