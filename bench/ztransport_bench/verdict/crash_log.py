"""Reads from a manifest which processes crashed, and whether the user's code raised."""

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
    return Reason(FAILED) if manifest.get("has_raised") else None


def describe_crash(crash: Record) -> str:
    """Name a crashed process, its variant and its exit status."""
    side = " before the change" if crash["is_before"] else ""
    return f"in the variant {crash['variant']}{side}, the {crash['cause']}"


def when_raised(manifest: Record) -> str:
    """Say when the user's code raised the exception that a record notes."""
    variant = manifest.get("raised_at_start_of")
    return f"at a start of the variant {variant}" if variant else "under load"
