"""The stored format of a run, and what its manifest and windows mean."""

from ztransport_bench.record.directory import (
    KIND,
    MANIFEST,
    SCHEMA_VERSION,
    WINDOWS,
    Record,
    Run,
    RunDirectory,
    create,
    newest,
    open_run,
    read,
    timestamp,
    write,
    write_whole,
)

__all__ = [
    "KIND",
    "MANIFEST",
    "SCHEMA_VERSION",
    "WINDOWS",
    "Record",
    "Run",
    "RunDirectory",
    "create",
    "newest",
    "open_run",
    "read",
    "timestamp",
    "write",
    "write_whole",
]
