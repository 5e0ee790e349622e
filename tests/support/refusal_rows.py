"""Each kind of refused connection, with each side's expected error."""

from __future__ import annotations

import ssl
from collections.abc import Iterator
from typing import Any

import ztransport as zt
from tests.support import refusals as r
from tests.support.refusals import Certificates, Row

DIALER, LISTENER = "dialer", "listener"
Pair = tuple[type[zt.Error], type[zt.Error]]


def rows(made: Certificates) -> list[Row]:
    """Return every row of the table of refused connections, in the documentation's order."""
    return [
        *bad_certificates(made),
        *bad_dates(made),
        *old_certificates(made),
        *identities(made),
        *protocols(made),
        *timeouts(made),
    ]


def nodes(name: str, decides: str, saw: Pair, listening: Any, dialling: Any) -> Row:
    """Return a table row for a connection between two ztransport nodes.

    `saw` has the exception type that the dialer must raise, then the listener's.
    """
    sides = [one if isinstance(one, dict) else {"tls": one} for one in (listening, dialling)]
    dialer, listener = (kind.__name__ for kind in saw)
    return Row(name, decides, dialer, listener, r.two_nodes, *sides)


def both(
    name: str, kind: type[zt.Error], made: Certificates, leaf: Any, **verifying: Any
) -> Iterator[Row]:
    """Yield two rows: the bad certificate is presented by the listener, then by the dialer."""
    bad = made.config(leaf)
    saw = (kind, kind)
    yield nodes(name, DIALER, saw, bad, made.config(**verifying))
    yield nodes(name, LISTENER, saw, made.required(**verifying), bad)


def bad_certificates(made: Certificates) -> Iterator[Row]:
    """Yield the rows for an untrusted, misnamed, revoked, misused or missing certificate."""
    yield from both("untrusted issuer", zt.UntrustedIssuer, made, made.other)
    both_saw = (zt.NameMismatch, zt.TLSError)
    yield nodes("name mismatch", DIALER, both_saw, made.config(made.misnamed), made.config())
    lists = (made.crl,)
    yield from both("revoked", zt.CertificateRevoked, made, made.revoked, crl_paths=lists)
    for leaf, decides in ((made.for_dialling, DIALER), (made.for_listening, LISTENER)):
        rows = both("wrong usage", zt.WrongKeyUsage, made, leaf)
        yield from (row for row in rows if row.decides == decides)
    saw = (zt.ClientCertificateRequired, zt.ClientCertificateRequired)
    yield nodes("no client certificate", LISTENER, saw, made.required(), made.anonymous())


def bad_dates(made: Certificates) -> Iterator[Row]:
    """Yield the table rows for expired and not yet valid certificates.

    A node refuses to start with such a certificate, so Python's `ssl` presents it.
    """
    alert = "alert certificate expired"
    for name, leaf, kind in (
        ("expired", made.expired, "CertificateExpired"),
        ("not yet valid", made.early, "CertificateNotYetValid"),
    ):
        foreign = r.listener(r.context_of(leaf, server=True))
        own = {"tls": made.config()}
        yield Row(name, DIALER, kind, alert, r.foreign_listener, foreign, own)
        foreign_dialling = r.dialer(r.context_of(leaf, server=False))
        requiring = {"tls": made.required()}
        yield Row(name, LISTENER, alert, kind, r.foreign_dialer, requiring, foreign_dialling)


def old_certificates(made: Certificates) -> Iterator[Row]:
    """Yield the rows for X.509 version 1 certificates."""
    old, named = made.version_1(), "certificate version 1"
    yield nodes(named, DIALER, (zt.CertificateVersion, zt.TLSError), old, made.config())
    yield nodes(named, LISTENER, (zt.TLSError, zt.CertificateVersion), made.required(), old)


def identities(made: Certificates) -> Iterator[Row]:
    """Yield the rows for a valid certificate with the wrong identity, node id or role."""
    kind = zt.IdentityNotAllowed
    only = ("spiffe://cluster/gateway/*",)
    yield from both("identity not allowed", kind, made, None, allowed_identities=only)
    ids = {"*": "{node_id}.example"}
    yield from both("node id not in the certificate", kind, made, None, node_identities=ids)
    roles = {"*": "spiffe://cluster/{role}/{node_id}"}
    for row in both("role not in the certificate", kind, made, None, role_identities=roles):
        claimed = {**(row.listening if row.decides == DIALER else row.dialling), "roles": ("x",)}
        side = {"listening": claimed} if row.decides == DIALER else {"dialling": claimed}
        yield Row(**{**vars(row), **side})
    saw = (kind, kind)
    permissive = {"tls": made.config(allowed_identities=only), "accept": "permissive"}
    yield nodes("plaintext peer where identities are required", LISTENER, saw, permissive, None)


def protocols(made: Certificates) -> Iterator[Row]:
    """Yield the rows in which the sides disagree about TLS, a version, ALPN or the cluster."""
    saw: Pair = (zt.TLSPeer, zt.PlaintextPeer)
    yield nodes("plaintext peer on a TLS port", LISTENER, saw, made.config(), None)
    saw = (zt.PlaintextPeer, zt.TLSPeer)
    yield nodes("TLS peer on a plaintext port", LISTENER, saw, None, made.config())
    old = r.context_of(None, server=False)
    old.maximum_version = ssl.TLSVersion.TLSv1_2
    name, kind, own = "wrong TLS version", "ProtocolVersionRefused", {"tls": made.config()}
    alert = "alert protocol version"
    yield Row(name, LISTENER, alert, kind, r.foreign_dialer, own, r.dialer(old))
    old = r.context_of(made.good, server=True)
    old.maximum_version = ssl.TLSVersion.TLSv1_2
    listening = r.listener(old)
    openssl_error = "unsupported protocol"
    yield Row(name, LISTENER, kind, openssl_error, r.foreign_listener, listening, own)
    name, plain = "wrong protocol version", {"tls": None}
    newer = r.sends(r.PREFACE + r.hello(2))
    yield Row(name, LISTENER, "fault 12", kind, r.foreign_dialer, plain, newer)
    reply = r.replies_with(r.hello(2))
    yield Row(name, DIALER, kind, "fault 12", r.foreign_listener, reply, plain)
    name, kind = "wrong ALPN", "ALPNRefused"
    other = r.dialer(r.context_of(None, server=False, alpn="h2"))
    alert = "alert no application protocol"
    yield Row(name, LISTENER, alert, kind, r.foreign_dialer, own, other)
    without = r.listener(r.context_of(made.good, server=True, alpn=None))
    yield Row(name, DIALER, kind, "closed without an error", r.foreign_listener, without, own)
    saw = (zt.WrongCluster, zt.WrongCluster)
    there = {"tls": made.config(), "cluster": "another"}
    yield nodes("wrong cluster", LISTENER, saw, made.config(), there)


def timeouts(made: Certificates) -> Iterator[Row]:
    """Yield the rows in which one side stays silent during the TLS handshake or HELLO."""
    name, kind = "handshake timeout", "HandshakeTimeout"
    own = {"tls": made.config(), "limits": r.SHORT_TIMEOUTS}
    yield Row(name, DIALER, kind, "closed without an error", r.foreign_listener, r.silent, own)
    yield Row(name, LISTENER, kind, kind, r.behind_paused_relay, own, {"tls": made.config()})
    name, plain = "HELLO timeout", {"tls": None, "limits": r.SHORT_TIMEOUTS}
    yield Row(name, LISTENER, kind, kind, r.behind_paused_relay, plain, {"tls": None})
