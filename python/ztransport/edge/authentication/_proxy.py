"""Trusted proxies, and the caller names, certificates and addresses in their headers."""

from __future__ import annotations

import base64
import functools
import ipaddress
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final, get_args
from urllib.parse import unquote_to_bytes

from cryptography import x509

from ztransport._base.checks import as_names
from ztransport._base.public import public
from ztransport._errors import ConfigurationError, Rejected, error_reply
from ztransport._tls.settings import Identity
from ztransport.config import check_choice, check_several
from ztransport.edge._calls import Call, Caller, Proof
from ztransport.edge._credentials import ClientCertificate, Proven, thumbprint_of
from ztransport.edge._misconfiguration import needing
from ztransport.grpc import Status

FORWARDED_MAX: Final = 1_024
"""The size of the caches of parsed proxy headers: one for client certificates, one for addresses.
"""

FORWARDED_FOR: Final = "x-forwarded-for"

_TRAEFIK_HEADER: Final = "x-forwarded-tls-client-cert"
"""Traefik separates a client's certificates by commas, leaf first. In any other header, a comma
may mean that the proxy has appended its value to one that the client chose.
"""

_NAME_REMEDY: Final = "Let the proxy replace the header of --proxy-identity, and not append to it"
_CERTIFICATE_REMEDY: Final = (
    "Let the proxy replace the header of --proxy-certificate with the client's leaf certificate, "
    "as URL-encoded PEM or as DER in base64"
)

_UNREADABLE: Final = (
    ValueError,
    x509.DuplicateExtension,
    x509.InvalidVersion,
    x509.UnsupportedGeneralNameType,
)
"""What `_parse_certificate` raises. cryptography's own errors are no ValueErrors."""


@public("ztransport.edge.authentication")
@dataclass(frozen=True, kw_only=True)
class Proxy:
    """A proxy that is trusted to name its clients, in headers that it sets.

    The proxy must replace these headers in every call, also for anonymous clients. A header
    that it forwards from the client lets every client choose a name.
    """

    peers: Sequence[str]
    """The proxy's addresses (``10.0.0.7``), networks (``10.0.0.0/24``), ``unix``, or DNS names and
    URIs of its client certificate.
    """
    identity_header: str = ""
    """The header with the caller's name, such as ``x-identity``; empty: none is trusted."""
    certificate_header: str = ""
    """The header with the client's certificate; empty: none is trusted.

    It is PEM in URL encoding (nginx's ``$ssl_client_escaped_cert``), DER in base64 (RFC 9440),
    Envoy's ``x-forwarded-client-cert`` with ``cert: true``, or the chain in Traefik's
    ``x-forwarded-tls-client-cert``. The proxy must have verified it.
    """
    proof: Proof = "token"
    """The kind of credentials with which the proxy authenticates the callers that it names."""
    address_header: str = ""
    """The header whose last entry is the client's address; by default ``x-forwarded-for``.

    The address goes into the audit log, and wrong passwords are limited by it. For a proxy that
    reports addresses but no caller identities, set only this header.
    """

    def __post_init__(self) -> None:
        """Refuse settings that cannot work."""
        check_several("peers", self.peers)
        object.__setattr__(self, "peers", as_names("peers", self.peers))
        check_choice("proof", self.proof, get_args(Proof))
        headers = [name for name in (*self.headers, self.address_header) if name]
        if not self.peers or not headers:
            raise ConfigurationError(
                "a Proxy needs peers, and identity_header, certificate_header or address_header"
            )
        if wrong := [name for name in headers if name != name.lower()]:
            raise ConfigurationError(f"gRPC headers must be lower-case: write {wrong[0].lower()!r}")
        if wrong := [name for name in headers if not re.fullmatch(r"[a-z0-9._-]+", name)]:
            raise ConfigurationError(f"{wrong[0]!r} is not a header name, such as x-identity")
        for peer in self.peers:
            _network(peer)

    @property
    def headers(self) -> list[str]:
        """The headers that only this proxy may set."""
        return [name for name in (self.identity_header, self.certificate_header) if name]

    def is_at(self, address: str, certificate: ClientCertificate | None) -> bool:
        """Whether a connection with this address and certificate comes from this proxy."""
        if address.startswith("unix:"):
            return "unix" in self.peers
        identity = certificate.identity if certificate else Identity((), (), ())
        if not {*identity.dns, *identity.uri}.isdisjoint(self.peers):
            return True
        host = ipaddress.ip_address(address.rpartition(":")[0].strip("[]"))
        return any(network and host in network for network in map(_network, self.peers))

    def _address(self, headers: Mapping[str, bytes]) -> str:
        """Return the client's address; empty if the proxy reports none."""
        header = headers.get(self.address_header or FORWARDED_FOR, b"")
        return _last_hop(header[-_HOPS_BYTES_MAX:], self.peers)

    def caller(self, forwarded: dict[str, bytes]) -> Proven | None:
        """Return the caller that the proxy names."""
        name = forwarded.get(self.identity_header, b"").decode(errors="replace").strip()
        if "," in name or not name.isprintable():
            raise needing(_NAME_REMEDY, _invalid_header(self.identity_header, "more than one name"))
        return Proven(Caller(name, "client", self.proof, "proxy")) if name else None

    def _refuse_repeats(self, call: Call) -> None:
        """Refuse Traefik's header if it came twice. Joined, the values look like one chain."""
        if self.certificate_header != _TRAEFIK_HEADER or call.request is None:
            return
        if sum(name == _TRAEFIK_HEADER for name, _ in call.request.metadata_pairs) > 1:
            raise needing(_CERTIFICATE_REMEDY, _invalid_header(_TRAEFIK_HEADER, "several values"))

    def certificate(self, forwarded: dict[str, bytes]) -> ClientCertificate | None:
        """Return the client's certificate that the proxy forwards."""
        header = forwarded.get(self.certificate_header, b"")
        leaf = header.partition(b",")[0] if self.certificate_header == _TRAEFIK_HEADER else header
        try:
            return _parse_certificate(leaf) if header else None
        except _UNREADABLE:
            error = _invalid_header(self.certificate_header, "no certificate that can be read")
            raise needing(_CERTIFICATE_REMEDY, error) from None


_HOPS_BYTES_MAX: Final = 512


@functools.lru_cache(FORWARDED_MAX)
def _last_hop(header: bytes, proxies: tuple[str, ...]) -> str:
    """Return the client's address from a header such as ``x-forwarded-for``.

    That is the rightmost address that is not a trusted proxy's. Clients can forge those to its
    left.
    """
    networks, found = [network for network in map(_network, proxies) if network is not None], ""
    for hop in reversed(header.decode("latin-1").split(",")):
        with_port = re.fullmatch(r"\[(.*)\](?::\d+)?|([\d.]+):\d+", hop := hop.strip())
        try:
            host = ipaddress.ip_address(with_port[1] or with_port[2] if with_port else hop)
        except ValueError:
            break
        plain = getattr(host, "ipv4_mapped", None) or host  # a dual-stack proxy maps IPv4 to IPv6
        found = str(plain).partition("%")[0]
        if not any(host in network or plain in network for network in networks):
            break
    return found


def _invalid_header(header: str, found: str) -> Rejected:
    """Return the error for an invalid proxy header: UNAVAILABLE, as the client is not at fault."""
    return error_reply(
        Status.UNAVAILABLE, f"the proxy sent {found} in {header}: it must set this header itself"
    )


def _network(peer: str) -> ipaddress.IPv4Network | ipaddress.IPv6Network | None:
    """Parse an IP address or network; `None` for a certificate name or ``unix``."""
    try:
        return ipaddress.ip_network(peer)
    except ValueError as error:
        if not re.fullmatch(r"(\*\.)?[\w.-]*[A-Za-z][\w.-]*|([\w+.-]+://|urn:)\S+", peer):
            remedy = "give one address, network or certificate name at a time, without a port"
            raise ConfigurationError(f"peers of a Proxy: {error}: {remedy}") from None
        return None


_ENVOY_CERTIFICATE: Final = re.compile(rb'(?:^|[;,])Cert="([^"]*)"', re.IGNORECASE)


@functools.lru_cache(FORWARDED_MAX)
def _parse_certificate(header: bytes) -> ClientCertificate:
    """Parse a client certificate in any format of `Proxy.certificate_header`."""
    if b'="' in header or b";" in header:
        (header,) = _ENVOY_CERTIFICATE.findall(header)
    text = re.sub(rb"-----[A-Z ]+-----|\s", b"", unquote_to_bytes(header)).strip(b":")
    der = base64.b64decode(text, validate=True)
    found = x509.load_der_x509_certificate(der)
    extensions, end = found.extensions, found.not_valid_after_utc.timestamp()
    try:
        names = extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        return ClientCertificate(Identity((), (), ()), thumbprint_of(der), end)
    identity = Identity(
        dns=tuple(names.get_values_for_type(x509.DNSName)),
        uri=tuple(names.get_values_for_type(x509.UniformResourceIdentifier)),
        ip=tuple(map(str, names.get_values_for_type(x509.IPAddress))),
    )
    return ClientCertificate(identity, thumbprint_of(der), end)
