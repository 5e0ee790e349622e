"""PKCS#12 stores with several keys, as keytool writes them and cryptography cannot."""

from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.serialization import pkcs12

from tests.support.key_formats.forms import element

DATA = bytes.fromhex("06092a864886f70d010701")


def chain_of(leaf):
    certificates = x509.load_pem_x509_certificates(leaf.chain_pem)
    return [one.public_bytes(serialization.Encoding.DER) for one in certificates]


def store_of(**entries):
    """Return an unencrypted store with the key and certificates of each `Leaf`, by alias."""
    safes = element(0x30, *(_safes(alias, leaf) for alias, leaf in entries.items()))
    return element(0x30, element(2, b"\3"), element(0x30, DATA, element(0xA0, element(4, safes))))


def _safes(alias, leaf):
    key = serialization.load_pem_private_key(leaf.key_pem, None)
    first, *rest = x509.load_pem_x509_certificates(leaf.chain_pem)
    plain = serialization.NoEncryption()
    der = pkcs12.serialize_key_and_certificates(alias.encode(), key, first, rest, plain)
    for index in (0, 1, 1, 0, 0):  # PFX, authSafe, content, OCTET STRING, AuthenticatedSafe
        der = list(_contents(der))[index]
    return der


def _contents(der):
    while der:
        start = 2 + max(0, der[1] - 0x80)
        end = start + (der[1] if start == 2 else int.from_bytes(der[2:start]))
        yield der[start:end]
        der = der[end:]
