"""The readiness, metrics and SIGHUP reload of `ztransport edge`."""

from __future__ import annotations

import math
from collections import Counter
from typing import TYPE_CHECKING, Any, Final, TypeAlias

from ztransport.cli._service import Service
from ztransport.edge import UpstreamEdge, _watched
from ztransport.edge._own_token import OwnToken
from ztransport.edge.audit import AuditLog

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    import ztransport as zt
    from ztransport.cli._output import LineCopy
    from ztransport.edge._front import Front
    from ztransport.edge.token_endpoint.server import TokenEndpoint

Sample: TypeAlias = tuple[str, tuple[str, ...], float]

METRICS: Final = {
    "ready": ("1 while the edge is ready for calls, and `/readyz` answers with status 200", ()),
    "upstream_up": (
        (
            "1 while an upstream is reachable and healthy. If no upstream is healthy, the edge "
            "may still forward calls to unhealthy upstreams"
        ),
        ("upstream",),
    ),
    "upstream_token_expiry_timestamp_seconds": (
        "When the token of `--upstream-authorization` expires, if that token is a JWT",
        (),
    ),
    "certificate_expiry_timestamp_seconds": (
        "When the edge's own `server`, `client` or `upstream` certificate expires",
        ("certificate",),
    ),
    "audit_failing": ("1 while the audit log cannot be written", ()),
    "audit_failures_total": ("Attempts to write or sign the audit log that failed", ()),
    "audit_lines_dropped_total": (
        (
            "Audit lines that the edge could not write (`lost`), lines for refused calls that it "
            "left out to save disk space (`omitted`), and lines that it could not copy to "
            "standard output (`stdout`)"
        ),
        ("reason",),
    ),
    "token_requests_total": ("Requests to the token endpoint, by HTTP status", ("status",)),
    "key_fetches_total": (
        "Attempts to fetch an identity provider's public keys, by result: `done` or `failed`",
        ("issuer", "result"),
    ),
    "directory_checks_total": (
        (
            "Checks of passwords and of the edge's LDAP settings at the directory, by result: "
            "`done` or `failed`. A check that finds a wrong password counts as `done`"
        ),
        ("directory", "result"),
    ),
    "file_reloads_total": (
        (
            "Reloads of the files with the access rules, users, token keys and upstream token, by "
            "result: `done` or `failed`. Reloads of certificates are counted in "
            "`ztransport_tls_reloads_total` instead"
        ),
        ("file", "result"),
    ),
    "file_reload_failing": (
        "1 while the edge cannot reload a file, and keeps using the file's earlier content",
        ("file",),
    ),
}


class EdgeService(Service):
    """The edge's readiness, metrics and reload."""

    def __init__(self, edge: Front, endpoint: TokenEndpoint | None, copy: LineCopy | None) -> None:
        super().__init__(*edge._nodes())
        self._edge, self._endpoint, self._copy = edge, endpoint, copy

    def problems(self) -> list[str]:
        """Return the reasons why calls would fail now; empty if the edge is ready."""
        return self._edge._problems()

    def on_announced(self) -> None:
        """Start copying audit lines to standard output, now that the addresses are printed.

        Programs expect the addresses in the first line.
        """
        if self._copy is not None:
            self._copy.start()

    async def reload(self) -> None:
        """Read rules, users, keys, tokens and certificates again, and fetch providers' keys."""
        _watched.reload_all()
        await super().reload()
        for provider in self._edge._providers:
            await provider.reload()

    def snapshot(self) -> list[Sample]:
        """Read the edge's metric values, which is only safe in the event loop's thread."""
        found: list[Sample] = [("ready", (), self._edge.is_healthy)]
        if isinstance(self._edge, UpstreamEdge):
            upstreams = self._edge.upstreams()
            found += [
                ("upstream_up", (upstream["address"],), "down" not in upstream)
                for upstream in upstreams
            ]
        for step in self._edge._steps:
            if isinstance(step, AuditLog):
                found += _audit_samples(step)
            elif isinstance(step, OwnToken) and math.isfinite(step.expires):
                found.append(("upstream_token_expiry_timestamp_seconds", (), step.expires))
        for directory in self._edge._directories:
            url, checks = directory._outages.url, directory._outages.checks
            found += [("directory_checks_total", (url, result), n) for result, n in checks.items()]
        if self._copy is not None:
            found.append(("audit_lines_dropped_total", ("stdout",), self._copy.dropped))
        if self._endpoint is not None:
            counts = {200: 0, 401: 0, 429: 0, **self._endpoint._statuses}
            found += [("token_requests_total", (str(code),), n) for code, n in counts.items()]
        return [*found, *_reload_samples(self._edge), *_certificate_samples(*self.nodes)]

    def collect(self, snapshot: Iterable[Sample]) -> Iterable[Any]:
        """Build the ``ztransport_edge_*`` metric families from a snapshot."""
        from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily

        families: dict[str, Any] = {}
        for name, (text, labels) in METRICS.items():
            kind = CounterMetricFamily if name.endswith("_total") else GaugeMetricFamily
            families[name] = kind(f"ztransport_edge_{name}", text, labels=["node", *labels])
        for name, values, value in snapshot:
            families[name].add_metric([self.nodes[0].node_id, *values], float(value))
        return families.values()


def _reload_samples(edge: Front) -> Iterator[Sample]:
    fetches: Counter[tuple[str, str]] = Counter()  # an issuer may be configured twice
    for provider in edge._providers:
        fetches.update({(provider.issuer, result): n for result, n in provider.fetches.items()})
    yield from (("key_fetches_total", labels, count) for labels, count in fetches.items())
    for file in _watched.files_of(edge._steps):
        yield "file_reload_failing", (str(file.path),), file.is_failing
        for result, count in file.reloads.items():
            yield "file_reloads_total", (str(file.path), result), count


def _certificate_samples(listening: zt.Node, *dialling: zt.Node) -> Iterator[Sample]:
    own, ends = listening._rotation, {}
    if own is not None:
        ends["server"], ends["client"] = own.material.expiries
    for node in dialling:
        if (other := node._rotation) is not None and not (own and own._tls is other._tls):
            ends["upstream"] = other.material.expiries[1]
    for label, end in ends.items():
        if end is not None:
            yield "certificate_expiry_timestamp_seconds", (label,), end


def _audit_samples(log: AuditLog) -> Iterator[Sample]:
    yield "audit_failing", (), log._failure is not None
    yield "audit_failures_total", (), log._failures_total
    yield "audit_lines_dropped_total", ("lost",), log._lost_total
    yield "audit_lines_dropped_total", ("omitted",), log._refusals.omitted_total
