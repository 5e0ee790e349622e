"""The readiness, metrics and SIGHUP reload of `ztransport edge`."""

from __future__ import annotations

import math
import threading
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final, TypeAlias

from cryptography import x509

from ztransport._core.tls_reload import Rotation
from ztransport._errors import Error
from ztransport._ztransport import Material
from ztransport.cli._server import Service
from ztransport.edge import UpstreamEdge, watched
from ztransport.edge._own_token import OwnToken
from ztransport.edge.audit import AuditLog
from ztransport.edge.authentication import Authentication
from ztransport.security import read_password

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping

    from ztransport.cli._output import LineCopy
    from ztransport.edge.front import Front
    from ztransport.edge.provider import Provider
    from ztransport.edge.token_endpoint.server import TokenEndpoint
    from ztransport.security import TLSConfig

Sample: TypeAlias = tuple[str, tuple[str, ...], float]

METRICS: Final = {
    "ready": ("1 while the edge is ready for calls", ()),
    "upstream_up": ("1 while an upstream gets calls", ("upstream",)),
    "upstream_token_expiry_timestamp_seconds": ("When the edge's own token expires", ()),
    "certificate_expiry_timestamp_seconds": ("When a certificate expires", ("certificate",)),
    "audit_failing": ("1 while the audit log cannot be written", ()),
    "audit_failures_total": ("Attempts to write or sign the audit log that failed", ()),
    "audit_lines_dropped_total": ("Audit lines that were not written", ("reason",)),
    "token_requests_total": ("Requests to the token endpoint, by HTTP status", ("status",)),
    "key_fetches_total": ("Fetches of a provider's keys", ("issuer", "result")),
}


class EdgeService(Service):
    """The edge's readiness, metrics and reload.

    ``tls`` has the TLS settings of the listener under ``"own"``, and of outgoing connections under
    ``"upstream"``.
    """

    def __init__(
        self,
        edge: Front,
        tls: Mapping[str, TLSConfig | None],
        endpoint: TokenEndpoint | None,
        copy: LineCopy | None,
    ) -> None:
        super().__init__(*edge._nodes())
        self._edge, self._endpoint, self._copy = edge, endpoint, copy
        self._expiries = {name: _Expiry(one) for name, one in tls.items() if one}
        if tls["upstream"] is tls["own"]:
            self._expiries.pop("upstream", None)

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
        watched.reload_all()
        await super().reload()
        for provider in self._providers():
            await provider.reload()

    def snapshot(self) -> list[Sample]:
        """Read the edge's metric values, which is only safe in the event loop's thread."""
        found: list[Sample] = [("ready", (), self._edge.is_healthy)]
        if isinstance(self._edge, UpstreamEdge):
            upstreams = self._edge.upstreams()
            found += [("upstream_up", (one["address"],), "down" not in one) for one in upstreams]
        for step in self._edge._steps:
            if isinstance(step, AuditLog):
                found += _audit_samples(step)
            elif isinstance(step, OwnToken) and math.isfinite(step.expires):
                found.append(("upstream_token_expiry_timestamp_seconds", (), step.expires))
        if self._copy is not None:
            found.append(("audit_lines_dropped_total", ("stdout",), self._copy.dropped))
        if self._endpoint is not None:
            counts = {200: 0, 401: 0, 429: 0, **self._endpoint._statuses}
            found += [("token_requests_total", (str(code),), n) for code, n in counts.items()]
        for provider in self._providers():
            for result, count in provider.fetches.items():
                found.append(("key_fetches_total", (provider._issuer, result), count))
        return found

    def collect(self, snapshot: Iterable[Sample]) -> Iterable[Any]:
        """Build the ``ztransport_edge_*`` metric families from a snapshot."""
        from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily

        families: dict[str, Any] = {}
        for name, (text, labels) in METRICS.items():
            kind = CounterMetricFamily if name.endswith("_total") else GaugeMetricFamily
            families[name] = kind(f"ztransport_edge_{name}", text, labels=["node", *labels])
        for name, values, value in (*snapshot, *self._certificate_samples()):
            families[name].add_metric([self.nodes[0].node_id, *values], float(value))
        return families.values()

    def _certificate_samples(self) -> Iterator[Sample]:
        for side, expiry in self._expiries.items():
            for purpose, end in expiry.current().items():
                label = purpose if side == "own" else side
                yield "certificate_expiry_timestamp_seconds", (label,), end

    def _providers(self) -> Iterator[Provider]:
        for step in self._edge._steps:
            if isinstance(step, Authentication):
                # Find token authenticators by attribute, not with isinstance: importing `Tokens`
                # would slow the start of edges that do not use it.
                yield from (
                    one._provider for one in step._authenticators if hasattr(one, "_provider")
                )


def _audit_samples(log: AuditLog) -> Iterator[Sample]:
    yield "audit_failing", (), log._failure is not None
    yield "audit_failures_total", (), log._failures_total
    yield "audit_lines_dropped_total", ("lost",), log._lost_total
    yield "audit_lines_dropped_total", ("omitted",), log._refusals.omitted_total


class _Expiry:
    """Tracks the expiry of the certificates in use. Files that a node would refuse are ignored."""

    def __init__(self, tls: TLSConfig) -> None:
        self._tls, self._rotation = tls, Rotation(tls)
        self._scraping = threading.Lock()
        self._ends: dict[str, float] = {}
        with suppress(Error, ValueError):
            self._read()

    def current(self) -> dict[str, float]:
        """Return when the server and client certificates expire, in Unix time. It may block."""
        with self._scraping, suppress(Error, ValueError):
            if self._rotation.look() is not None:
                self._read()
        return self._ends

    def _read(self) -> None:
        ends, password = {}, read_password(self._tls.private_key_password)
        for purpose, prefix in ("server", ""), ("client", "client_"):
            # If no certificate chain is configured, the key file is a PKCS#12 store that holds the
            # chain too.
            own = self._tls._own
            if source := own(f"{prefix}certificate_chain") or own(f"{prefix}private_key"):
                leaf = x509.load_der_x509_certificate(
                    Material.read_certificates(source, password)[0]
                )
                ends[purpose] = leaf.not_valid_after_utc.timestamp()
        self._ends = ends
