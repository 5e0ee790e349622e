"""Hides the secrets that records of 0.17.0 and earlier hold, so that no output repeats them.

Those records have a request's whole query, and an unsalted hash of each metadata value. Read in
this way, they also describe a workload as later records do. Their files stay unchanged.
"""

from __future__ import annotations

import shlex

from ztransport_bench.plan import http_request
from ztransport_bench.plan.targets import HTTP
from ztransport_bench.record.file import Record

METADATA_HASHES = "metadata_sha256"


def without_secrets(manifest: Record) -> Record:
    """Return a manifest with the values of its query hidden, and only the keys of its metadata."""
    scenario = dict(manifest["scenario"])
    custom = scenario.get("custom")
    if not custom:
        return manifest
    scenario["custom"] = _workload(custom)
    if scenario.get("sizes"):
        scenario["sizes"] = {name: _workload(size) for name, size in scenario["sizes"].items()}
    request = _request(custom)
    if scenario.get("titles"):
        titles = scenario["titles"].items()
        scenario["titles"] = {name: _hidden(request, title) for name, title in titles}
    return {**manifest, "command": _hidden(request, manifest["command"]), "scenario": scenario}


def _request(workload: Record) -> str:
    return str(workload.get("method", "")) if workload.get("protocol") == HTTP else ""


def _workload(stored: Record) -> Record:
    workload = dict(stored)
    if request := _request(stored):
        workload["method"] = http_request.redacted(request)
    if isinstance(hashes := stored.get(METADATA_HASHES), dict) and hashes:
        del workload[METADATA_HASHES]
        workload["metadata_keys"] = list(hashes)
    return workload


def _hidden(request: str, text: str) -> str:
    """Redact a request in a text, which may have it in the quotes of a shell or of Python."""
    redacted = http_request.redacted(request)
    if redacted == request:
        return text
    for quote in (shlex.quote, repr, str):
        text = text.replace(quote(request), quote(redacted))
    return text
