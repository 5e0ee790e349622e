"""Reads from a manifest what was measured: which commit of the user's code, at which size."""

from __future__ import annotations

from ztransport_bench.analysis.record import Record
from ztransport_bench.plan.workloads import load_workloads


def measured_commit(manifest: Record, digits: int | None = None) -> str | None:
    """Return the commit of the user's code, marked if that had changes; None if it is unknown."""
    code = manifest.get("pair") or manifest.get("code") or {}
    if not code.get("commit"):
        return None
    return f"{code['commit'][:digits]}{'-dirty' if code.get('commit_is_dirty') else ''}"


def workload_description(manifest: Record, workload: str) -> Record:
    """Return the description of one of the user's workloads; empty for a preset."""
    scenario = manifest["scenario"]
    return scenario.get("sizes", {}).get(workload) or scenario.get("custom") or {}


def payload_bytes(manifest: Record, workload: str) -> int | None:
    """Return the size of a workload's requests; None if the record does not tell."""
    if preset := load_workloads().get(workload):
        return preset.payload_bytes
    described = workload_description(manifest, workload)
    size: int | None = described.get("payload_bytes")
    # The sizes of a payload function's bodies are recorded as 0.
    return None if size == 0 and described.get("bodies_sha256") else size
