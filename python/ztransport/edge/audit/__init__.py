"""The edge's audit log: JSON lines for each call, signed so that tampering can be detected.

The log is the first interceptor, so it also records the calls that later interceptors refuse:

    async with AuditLog("/var/log/edge", "audit.key") as audit:
        ...  # an edge whose interceptors are (audit, ...)

A line is written before a call is forwarded, before each batch of jobs is delivered, and when a
call ends; a poll that finds no job has none. Each line has its own ``write``, so a killed process
has done nothing that the log does not show. A checkpoint is signed once a second, and the lines
that it covers survive a power failure.

The log is a folder of numbered files, ``000001.jsonl`` and so on, each with its checkpoint.
``ztransport audit verify`` checks them.
"""

from ztransport.edge.audit._log import AuditLog, OnFailure

__all__ = ["AuditLog", "OnFailure"]
