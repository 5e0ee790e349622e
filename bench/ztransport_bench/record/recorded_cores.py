"""Reads from a manifest which cores a workload's servers and proxies ran on."""

from __future__ import annotations

from ztransport_bench.host.placement import FOLLOWERS
from ztransport_bench.record.directory import Record
from ztransport_bench.record.scenario import scenario_of

Core = tuple[object, object]
"""A machine, and the number of one of its cores."""

HOST_ROLES = {"server_proxy": "proxy", **dict.fromkeys(FOLLOWERS, "broker")}
"""The role under which a host is recorded, for the processes whose own role is not."""


def broker_count(manifest: Record, workload: str) -> int:
    """Return the number of a workload's brokers."""
    return scenario_of(manifest).brokers.get(workload, 1)


def core_of(manifest: Record, workload: str, role: str) -> Core:
    """Return the core that a role was pinned to in a workload."""
    scenario = scenario_of(manifest)
    if workload in scenario.cluster:
        key = "cluster_placement"
        placement = scenario.cluster_placement
    else:
        key = "placement"
        placement = scenario.placement
    owner = role.removesuffix("_sidecar")  # A sidecar runs on the host of the process it serves.
    host_role = HOST_ROLES.get(owner, owner)
    for name, host in manifest.get("hosts", {}).items():
        if host_role in host["roles"]:
            host_placement = host.get(key) or placement
            return host.get("machine_id") or name, host_placement.get(role)
    return "", placement.get(role)  # A run on one machine records no hosts.


def has_gateway(manifest: Record, workload: str) -> bool:
    """Whether a workload's requests pass a gateway."""
    scenario = scenario_of(manifest)
    via: str = scenario.custom.get("via", workload)  # A preset has no "via", so its name tells.
    return workload in scenario.cluster or via.startswith("gateway")


def server_cores(manifest: Record, workload: str) -> set[Core]:
    """Return the cores of a workload's servers, without those that only a proxy had."""
    roles = ["broker"]
    if has_gateway(manifest, workload):
        roles.append("gateway")
    roles += FOLLOWERS[: broker_count(manifest, workload) - 1]
    return {core_of(manifest, workload, role) for role in roles}
