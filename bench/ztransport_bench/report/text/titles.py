"""The first two lines of a summary: whose TLS was measured, and under which load."""

from __future__ import annotations

from ztransport_bench.plan.quantities import shown_size
from ztransport_bench.plan.variants import GATEWAY_TLS
from ztransport_bench.plan.workloads import load_workloads
from ztransport_bench.record import origin
from ztransport_bench.report import selection
from ztransport_bench.report.format import words
from ztransport_bench.report.text import conditions, handshake_notes, size_tables
from ztransport_bench.result import Result
from ztransport_bench.stats import scene_names
from ztransport_bench.stats import statistics as st
from ztransport_bench.stats.statistics import Summary
from ztransport_bench.stats.sweep import CLUSTER_ECHO

_TLS_NAMES = {"ztransport": "ztransport's TLS (rustls)", "grpcio": "grpcio's TLS"}
_ENCRYPTED_SCHEMES = ("zts", "grpcs", "https", "tls")


def title(result: Result) -> str:
    """Say whose TLS a run measured."""
    summary = result.summary
    server = origin.server(summary.manifest)
    if server is None:
        text = _of_targets(summary)
    elif result.change:
        text = _of_change(summary, server)
    else:
        text = f"What {_cost(summary, server)} on this machine"
    label = summary.manifest.get("label")
    return f"{label}: {text}" if label else text


def _of_targets(summary: Summary) -> str:
    targets = summary.scenario.targets
    schemes = {target.get("url", "").partition(":")[0] for target in targets}
    subject, owner = ("targets cost", "their") if len(targets) > 1 else ("target costs", "its")
    if schemes.isdisjoint(_ENCRYPTED_SCHEMES):
        return f"What your {subject} in plaintext"
    return f"What your {subject}, with {owner} own TLS"


def _cost(summary: Summary, server: str) -> str:
    if not _has_own_tls(summary):
        return f"{_other_tls(summary) or 'plaintext'} costs {server}"
    if summary.scenario.program:
        return f"TLS costs {server}"
    return f"{_TLS_NAMES[server]} costs"


def _of_change(summary: Summary, server: str) -> str:
    if not _has_own_tls(summary):
        return f"What your change costs {server}, with {_other_tls(summary) or 'plaintext'}"
    if summary.scenario.program:
        return f"What your change costs {server}, with its own TLS"
    return f"What your change costs, with {_TLS_NAMES[server]}"


def _variants(summary: Summary) -> list[str]:
    """List the variants that were measured, or before any window those that are planned."""
    measured = [costs.variant for scene in summary.scenes for costs in scene.costs]
    return list(dict.fromkeys(measured or summary.scenario.variants))


def _has_own_tls(summary: Summary) -> bool:
    return not {st.TLS, st.MTLS, GATEWAY_TLS}.isdisjoint(_variants(summary))


def _other_tls(summary: Summary) -> str:
    """Name the TLS of a run in which only proxies encrypt; empty if nothing does."""
    names = [name for name in _variants(summary) if not name.startswith((st.PLAIN, st.PROXY_PLAIN))]
    places = dict.fromkeys(words.proxy(name) or "ztransport's edge" for name in names)
    return f"TLS at {words.listed(list(places))}" if places else ""


def subtitle(result: Result) -> str:
    """Describe the load. Another program's TLS gets its parameters, as those are not our own."""
    summary = result.summary
    sweep = result.sweep
    if selection.is_default_run(summary, sweep):
        work = load_workloads()[CLUSTER_ECHO]
        return (
            f"{work.connections} clients send {work.payload_bytes} bytes through a Python gateway "
            "to a broker that echoes them."
        )
    sentences = [f"{_load(result)}."]
    if sweep.is_echo and summary.scenes:
        sentences.append("The server only echoes.")
    sentences += handshake_notes.counted(result)
    if sweep.program and any(map(sweep.is_encrypted, sweep.variants)):
        sentences.append(conditions.tls_parameters(summary.manifest))
    return " ".join(sentences).strip()


def _load(result: Result) -> str:
    sweep = result.sweep
    if sweep.is_http and sweep.variants:
        return _http_load(result)
    if result.sizes:
        text = size_tables.title(result.size_sweeps)
    elif sweep.stated:
        text = scene_names.workload(sweep.stated)
    else:
        text = f"{sweep.title}: peak throughput" if sweep.is_capacity else sweep.title
    return text.removeprefix(f"{sweep.program}, ")


def _every(requests: int) -> str:
    return "each request" if requests == 1 else f"every {requests:,} requests"


def _http_load(result: Result) -> str:
    work = result.summary.scenario.custom
    request = work["method"]
    if result.sizes:
        request += f" with {size_tables.span(list(result.sizes))}"
    elif work["payload_bytes"]:
        request += f" with {shown_size(work['payload_bytes'])}"
    if work["pattern"] == "connect":
        return f"Each new HTTP/1.1 connection sends {request}"
    if requests := work.get("requests_per_connection"):
        request += f", with a new connection for {_every(requests)}"
    if work["connections"] > 1:
        return f"{work['connections']:,} HTTP/1.1 connections send {request}"
    if work["window"] > 1:
        return f"A pool of HTTP/1.1 connections sends {request}"
    return f"One HTTP/1.1 connection sends {request}"
