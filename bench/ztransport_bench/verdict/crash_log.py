"""Reads from a manifest the crashes, the lost calls, and whether the user's code failed."""

from __future__ import annotations

from ztransport_bench.record import Record
from ztransport_bench.stats.terms import CRASHED, FAILED, Reason


def list_crashes(manifest: Record) -> list[Record]:
    """List a record's crashes. Those of the other side of `--before` are not held against it."""
    is_before = manifest.get("pair", {}).get("side") == "before"
    return [crash for crash in manifest.get("crashes", ()) if crash["is_before"] == is_before]


def crash_reason(manifest: Record, variant: str) -> Reason | None:
    """Return the crash or exception that rules a variant out, if any.

    All variants run the user's code, so a fault of that code counts against each of them.
    """
    for crash in list_crashes(manifest):
        if crash["is_users"] or crash["variant"] == variant:
            return Reason(CRASHED)
    has_failed = manifest.get("has_raised") or variant in lost_calls(manifest)
    return Reason(FAILED) if has_failed else None


def lost_calls(manifest: Record) -> dict[str, int]:
    """Count each variant's lost calls, also those of warm-ups and of the calibration.

    A search for capacity overloads on purpose, so only the windows at its rate count against it.
    """
    return {} if manifest["scenario"].get("ladder") else dict(manifest.get("lost_calls", {}))


def describe_crash(crash: Record) -> str:
    """Name a crashed process, its variant and its exit status."""
    side = " before the change" if crash["is_before"] else ""
    return f"in the variant {crash['variant']}{side}, the {crash['cause']}"


def describe_failure(manifest: Record) -> str:
    """Say how and when the user's code failed, for a record with `has_raised`."""
    how = "raised an exception" if manifest.get("has_traceback", True) else "failed"
    if variant := manifest.get("raised_at_start_of"):
        return f"your code {how} at a start of the variant {variant}"
    return f"your code {how} {'after its' if manifest.get('raised_at_exit') else 'under'} load"
