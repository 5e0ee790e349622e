"""A client's address and certificate, formatted as grpcio's servicer context reports them."""

from __future__ import annotations

import functools
import re
import ssl
from typing import TYPE_CHECKING, Final, NamedTuple
from urllib.parse import quote

if TYPE_CHECKING:
    from ztransport._core.peer import Peer

ALTERNATIVE_NAME: Final = "x509_subject_alternative_name"
COMMON_NAME: Final = "x509_common_name"
SPIFFE_ID: Final = re.compile(rb"spiffe://[^/]{0,255}/[^/].*")
SPIFFE_ID_BYTES_MAX: Final = 2048
CERTIFICATES_CACHED_MAX: Final = 256


class Client(NamedTuple):
    """What all calls of a connection share. A servicer gets copies, because it may change them."""

    properties: dict[str, list[bytes]]
    identity_key: str | None


def client_of(peer: Peer) -> Client:
    """Return a client's properties. They never change, because a client has one connection."""
    client: Client | None = getattr(peer, "_grpc_client", None)
    if client is None:
        properties = _properties_of(peer)
        key = next((key for key in (ALTERNATIVE_NAME, COMMON_NAME) if key in properties), None)
        client = peer._grpc_client = Client(properties, key)
    return client


def address_of(peer: Peer) -> str:
    """Return an address such as ``ipv4:127.0.0.1:40112``."""
    address = peer.address or "unix:"
    if address.startswith("[::ffff:") and "." in address:
        address = address.removeprefix("[::ffff:").replace("]", "")
    if address.startswith("unix"):
        return "unix:"
    return f"ipv6:{quote(address, safe=':')}" if "[" in address else f"ipv4:{address}"


def _properties_of(peer: Peer) -> dict[str, list[bytes]]:
    """Return the properties of a connection and of its client's verified certificate."""
    if (facts := peer._tls()) is None:
        return {"transport_security_type": [b"insecure"], "security_level": [b"TSI_SECURITY_NONE"]}
    texts = {
        "transport_security_type": "ssl",
        "security_level": "TSI_PRIVACY_AND_INTEGRITY",
        "ssl_session_reused": "false",
        "ssl_tls_version": facts["version"],
        "ssl_negotiated_key_exchange_group": facts["group"],
        "ssl_requested_server_name": facts["server_name"],
        "x509_local_principal": facts["own_subject"],
        "x509_pem_cert_chain": "".join(map(ssl.DER_cert_to_PEM_cert, facts["issuers"])),
    }
    known = {key: [text.encode()] for key, text in texts.items() if text}
    if facts["identity"] is not None:
        for key, value in _certificate_properties(facts["certificate"]):
            known.setdefault(key, []).append(value)
    return known


@functools.lru_cache(CERTIFICATES_CACHED_MAX)
def _certificate_properties(der: bytes) -> list[tuple[str, bytes]]:
    from cryptography import x509

    certificate = x509.load_der_x509_certificate(der)
    subject = certificate.subject
    common = subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME)
    mail = {x509.NameOID.EMAIL_ADDRESS: "emailAddress"}
    found = [
        ("x509_subject", subject.rfc4514_string(mail).encode()),
        *((COMMON_NAME, str(name.value).encode()) for name in common[:1]),
        ("x509_pem_cert", ssl.DER_cert_to_PEM_cert(der).encode()),
    ]
    keys: dict[type, str] = {
        x509.DNSName: "peer_dns",
        x509.UniformResourceIdentifier: "peer_uri",
        x509.RFC822Name: "peer_email",
        x509.IPAddress: "peer_ip",
    }
    try:
        names = list(
            certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        )
    except x509.ExtensionNotFound:
        names = []
    for name in names:
        if (key := keys.get(type(name))) is not None:
            value = str(name.value).encode()
            found += [(ALTERNATIVE_NAME, value), (key, value)]
    # A SPIFFE certificate (X.509-SVID) has exactly one URI.
    uris = [value for key, value in found if key == "peer_uri"]
    if len(uris) == 1 and len(uris[0]) <= SPIFFE_ID_BYTES_MAX and SPIFFE_ID.fullmatch(uris[0]):
        found.append(("peer_spiffe_id", uris[0]))
    return found
