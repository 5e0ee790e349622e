"""Reads from a manifest what was measured: which commit of the user's code, at which size."""

from __future__ import annotations

from ztransport_bench.plan.workloads import load_workloads
from ztransport_bench.record.directory import Record
from ztransport_bench.record.scenario import scenario_of


def measured_commit(manifest: Record, digits: int | None = None) -> str | None:
    """Return the commit of the user's code, marked if that had changes; None if it is unknown."""
    code = manifest.get("pair") or manifest.get("code") or {}
    if not code.get("commit"):
        return None
    commit: str = code["commit"][:digits]
    return f"{commit}-dirty" if code.get("commit_is_dirty") else commit


def server(manifest: Record) -> str | None:
    """Name the software that served the load, and so whose TLS it was; None for targets."""
    scenario = scenario_of(manifest)
    if scenario.targets:
        return None
    return scenario.program or scenario.custom.get("server") or "ztransport"


def cipher_suite(manifest: Record) -> str:
    """Return the cipher suite of a run's variants; empty if the run did not choose one."""
    suite: str = (manifest.get("negotiated") or {}).get("cipher_suite", "")
    return suite


def workload_description(manifest: Record, workload: str) -> Record:
    """Return the description of one of the user's workloads; empty for a preset."""
    scenario = scenario_of(manifest)
    return scenario.sizes.get(workload) or scenario.custom


def pattern(manifest: Record, workload: str) -> str | None:
    """Return a workload's messaging pattern; None if the record does not tell."""
    if preset := load_workloads().get(workload):
        return preset.pattern
    return workload_description(manifest, workload).get("pattern")


def payload_bytes(manifest: Record, workload: str) -> int | None:
    """Return the size of a workload's requests; None if the record does not tell."""
    if preset := load_workloads().get(workload):
        return preset.payload_bytes
    description = workload_description(manifest, workload)
    size: int | None = description.get("payload_bytes")
    # The sizes of a payload function's bodies, and those that a client chooses, are recorded as 0.
    if size == 0 and (description.get("bodies_sha256") or description.get("client")):
        return None
    return size
