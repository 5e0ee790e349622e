"""Explains in one line why an upstream gets no calls, and which option fixes that."""

from __future__ import annotations

import re
import shlex
from os import PathLike
from typing import TYPE_CHECKING, Final

from ztransport import _errors as errors
from ztransport._tls.settings import TLSConfig, is_pem
from ztransport.edge._misconfiguration import with_another

if TYPE_CHECKING:
    from collections.abc import Iterator

    from ztransport._group.replica import Replica

_NOT_GRPC: Final = "give --upstream the gRPC port (Zeebe: 26500), or use --broker for a ZT/1 node"
_NO_TLS: Final = "if it has no TLS, use --dial plaintext"
_HAS_TLS: Final = "if it uses TLS, do not dial plaintext, and give its CA with --upstream-trust"
_CLIENT_CERTIFICATE: Final = "give --upstream-certificate-chain and --upstream-private-key"
_UNAVAILABLE: Final = (
    "fails its health check with UNAVAILABLE or HTTP 502 to 504, so it gets calls only while no "
    "other is serving: check the server behind its proxy, or let that forward grpc.health.v1.Health"
)
_STALLED: Final = (
    "answers neither calls nor health checks, so it gets calls only while no other is serving: "
    "check whether it is frozen behind its proxy, or all its workers are busy"
)

_TLS_REMEDIES: Final[dict[type[errors.Error], str]] = {
    errors.NameMismatch: "dial a name in its certificate, or give one with --upstream-server-name",
    errors.PlaintextPeer: _NO_TLS,
    errors.TLSPeer: _HAS_TLS,
    errors.ALPNRefused: f"it does not offer HTTP/2: {_NOT_GRPC}",
    errors.ClientCertificateRequired: _CLIENT_CERTIFICATE,
    errors.IdentityNotAllowed: (
        "allow one of its names with --allowed-identity, which also admits that name as a client;"
        " with --upstream-trust and verified host names, only denials apply to upstreams"
    ),
}


def problem_of(replica: Replica, tls: TLSConfig | None) -> str:
    """Return why an upstream that is dialled with ``tls`` is down; empty if it is not."""
    if not replica.is_connected and not replica.is_pending and replica.last_error is not None:
        return _of_dial(replica.last_error, tls)
    if replica.health == "silent":
        return "does not respond: check it and the network"
    if replica.health == "not serving":
        return "reports NOT_SERVING: look into its log"
    if replica.health == "unavailable":
        return _UNAVAILABLE
    if replica.health == "stalled" and replica.is_unhealthy:
        return _STALLED
    return ""


def _of_dial(error: errors.Error, tls: TLSConfig | None) -> str:
    # Strip the metric label before the cause and the OS error number after it.
    cause = re.sub(r"^\w+: |^cannot be reached: | \(os error \d+\)$", "", error.cause)
    if isinstance(error, errors.ConnectFailed):
        return f"is unreachable ({cause.lower()}): start it, or check --upstream"
    if isinstance(error, errors.ProtocolError):
        return f"cannot be used ({cause}): {_NOT_GRPC}"
    if isinstance(error, errors.ConnectionLost | errors.HandshakeTimeout):
        guess = f"{_NO_TLS}; if it needs a client certificate, {_CLIENT_CERTIFICATE}"
        remedy = f"{guess if tls else _HAS_TLS}; else {_NOT_GRPC}"
        if "connections_max" in error.remedy:
            remedy += "; if those are right, it may be full: look into its log"
        return f"fails the handshake ({cause}): {remedy}"
    if not isinstance(error, errors.TLSError):
        return f"cannot be used ({cause}): {error.remedy}"
    remedy = _TLS_REMEDIES.get(type(error), error.remedy.replace("--crl", "--upstream-crl"))
    is_about_edge = cause.startswith("the peer reports")
    if is_about_edge and isinstance(error, errors.UntrustedIssuer | errors.IdentityNotAllowed):
        remedy = f"{_CLIENT_CERTIFICATE} with a certificate that it trusts"
    elif isinstance(error, errors.UntrustedIssuer) and tls:
        remedy = f"if its CA is in CA.pem, give {' '.join(_trusting_another(tls))}"
    return f"fails TLS ({cause}): {remedy}"


def _trusting_another(tls: TLSConfig) -> Iterator[str]:
    """Yield the options that add a CA. With the first, the listener's certificate is not sent."""
    yield with_another(
        "--upstream-trust", (_path(source, "OLD-CA.pem") for source in tls.trust), "CA.pem"
    )
    prefix = "client_" if tls.client_private_key_path or tls.client_private_key else ""
    for name in ("certificate_chain", "private_key"):
        if source := getattr(tls, f"{prefix}{name}_path") or getattr(tls, f"{prefix}{name}"):
            yield f"--upstream-{name.replace('_', '-')} {shlex.quote(_path(source, 'FILE'))}"
    if tls.private_key_password:
        yield "--upstream-private-key-password env:NAME"


def _path(source: object, placeholder: str) -> str:
    """Return the name of a file. Any other source of keys or certificates may be a secret."""
    is_path = isinstance(source, str | PathLike) and not is_pem(source)
    return str(source) if is_path else placeholder
