"""Reads from a manifest which cores a workload's servers and proxies ran on."""

from __future__ import annotations

from ztransport_bench.analysis.record import Record
from ztransport_bench.analysis.scenario import scenario_of
from ztransport_bench.host.placement import FOLLOWERS

Core = tuple[object, object]
"""A machine, and the number of one of its cores."""

HOST_ROLES = {"server_proxy": "proxy", **dict.fromkeys(FOLLOWERS, "broker")}


def broker_count(manifest: Record, workload: str) -> int:
    """Return the number of a workload's brokers."""
    count: int = scenario_of(manifest).brokers.get(workload, 1)
    return count


def core_of(manifest: Record, workload: str, role: str) -> Core:
    """Return the core that a role was pinned to in a workload."""
    scenario = manifest["scenario"]
    key = "cluster_placement" if workload in scenario.get("cluster", ()) else "placement"
    owner = role.removesuffix("_sidecar")
    host_role = HOST_ROLES.get(owner, owner)
    hosts = (item for item in manifest.get("hosts", {}).items() if host_role in item[1]["roles"])
    name, host = next(hosts, ("", scenario))
    return host.get("machine_id") or name, (host.get(key) or scenario.get(key, {})).get(role)


def has_gateway(manifest: Record, workload: str) -> bool:
    """Whether a workload's requests pass a gateway."""
    scenario = manifest["scenario"]
    via = (scenario.get("custom") or {}).get("via", workload)
    return workload in scenario.get("cluster", ()) or via.startswith("gateway")


def server_cores(manifest: Record, workload: str) -> set[Core]:
    """Return the cores of a workload's servers, without those that only a proxy had."""
    roles = ("broker", "gateway") if has_gateway(manifest, workload) else ("broker",)
    followers = FOLLOWERS[: broker_count(manifest, workload) - 1]
    return {core_of(manifest, workload, role) for role in (*roles, *followers)}
