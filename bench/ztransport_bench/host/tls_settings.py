"""The TLS version, suite, group, ALPN protocol and certificate shared by all variants."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Literal

__all__ = [
    "ALPN",
    "CIPHERS",
    "CIPHER_SUITE",
    "FALLBACK_GROUP",
    "GROUP",
    "GROUP_TITLES",
    "KEY_TYPE",
    "KEY_TYPES",
    "NEGOTIATED",
    "SERVER_NAME",
    "VERSION",
    "Files",
    "certificate",
    "confine_openssl",
    "issue",
    "new_pems",
    "write",
]

VERSION = "TLSv1.3"
CIPHER_SUITE = "TLS_AES_128_GCM_SHA256"
CIPHERS = {
    "aes-gcm": CIPHER_SUITE,
    "aes-256-gcm": "TLS_AES_256_GCM_SHA384",
    "chacha20": "TLS_CHACHA20_POLY1305_SHA256",
}
GROUP = "X25519"
FALLBACK_GROUP = "SECP256R1"
"""The key exchange of the whole run if the user's server lacks `GROUP`."""
GROUP_TITLES = {GROUP: "X25519", FALLBACK_GROUP: "P-256"}
"""The names that people, OpenSSL and BoringSSL use. The keys are those of rustls and of records."""
KEY_TYPE = "ecdsa"
KEY_TYPES: dict[str, Literal["ecdsa", "rsa"]] = {KEY_TYPE: "ecdsa", "rsa2048": "rsa"}
"""The values of `--key-type`, with their names in `ztransport.certs`."""
ALPN = "zt/1"
NEGOTIATED = {"version": VERSION, "cipher_suite": CIPHER_SUITE, "group": GROUP}
SERVER_NAME = "localhost"
_OPENSSL_CONFIGURATION = """\
openssl_conf = init
[init]
ssl_conf = ssl
[ssl]
system_default = offer
[offer]
MinProtocol = TLSv1.3
Ciphersuites = {suite}
Groups = {group}
"""
SIGNATURES = {
    "secp256r1": "ecdsa_secp256r1_sha256",
    "secp384r1": "ecdsa_secp384r1_sha384",
    "secp521r1": "ecdsa_secp521r1_sha512",
}


@dataclass(frozen=True, slots=True)
class Files:
    """The paths of a run's PEM files. All servers, proxies and clients use one certificate."""

    chain_path: str
    key_path: str
    trust_path: str
    bundle_path: str
    """Chain and key in one file, as HAProxy reads them."""
    cipher_suite: str = CIPHER_SUITE
    group: str = GROUP

    @property
    def openssl_group(self) -> str:
        """The key exchange as a proxy's configuration names it."""
        return GROUP_TITLES[self.group]


def new_pems(*hosts: str, key_type: str = KEY_TYPE) -> dict[str, bytes]:
    """Issue one leaf from a new CA; return the PEMs in the order of `Files`."""
    from ztransport import certs  # scripts/proxies.py imports this module before the build.

    ca = certs.create_authority("ztransport bench")
    names = list(dict.fromkeys([SERVER_NAME, "127.0.0.1", *hosts]))
    leaf = ca.issue(names, key=KEY_TYPES[key_type])
    return {
        "chain": leaf.chain_pem,
        "key": leaf.key_pem,
        "trust": ca.certificate_pem,
        "bundle": leaf.chain_pem + leaf.key_pem,
    }


def write(directory: Path, pems: dict[str, bytes], cipher_suite: str = CIPHER_SUITE) -> Files:
    """Write the result of `new_pems` to files with mode 0600. Raises OSError."""
    paths = [directory / f"bench.{name}.pem" for name in pems]
    for path, pem in zip(paths, pems.values(), strict=True):
        path.touch(mode=0o600)
        path.write_bytes(pem)
    chain, key, trust, bundle = map(str, paths)
    return Files(chain, key, trust, bundle, cipher_suite)


def confine_openssl(directory: Path, files: Files) -> dict[str, str]:
    """Return the variables under which OpenSSL offers only the run's suite and group.

    Python has no call for that, and a library may make its own contexts. Raises OSError.
    """
    file = directory / "openssl.cnf"
    text = _OPENSSL_CONFIGURATION.format(suite=files.cipher_suite, group=files.openssl_group)
    file.write_text(text)
    return {"OPENSSL_CONF": str(file)}


def issue(directory: Path) -> Files:
    """Create the run's CA and one leaf for all its processes, as PEM files. Raises OSError."""
    return write(directory, new_pems())


def certificate(chain_pem: bytes) -> dict[str, object]:
    """Describe the run's certificate chain and its handshake signature, for the stored results.

    The signature scheme is known without capturing a handshake: the run's CA has issued only this
    leaf, and TLS 1.3 allows one scheme per curve (RFC 8446 section 4.2.3). With RSA it allows only
    PSS, whose hash the server chooses.
    """
    # Every measured process imports this module, and only the runner needs these.
    from cryptography import x509
    from cryptography.hazmat.primitives.asymmetric import ec, rsa
    from cryptography.hazmat.primitives.serialization import Encoding

    chain = x509.load_pem_x509_certificates(chain_pem)
    key = chain[0].public_key()
    if isinstance(key, rsa.RSAPublicKey):
        name = f"RSA {key.key_size}"
        signature = "rsa_pss_rsae"
    else:
        assert isinstance(key, ec.EllipticCurvePublicKey)  # the other one of `KEY_TYPES`
        name = f"ECDSA {key.curve.name}"
        signature = SIGNATURES[key.curve.name]
    return {
        "key": name,
        "signature": signature,
        "chain_certificates": len(chain),
        "chain_bytes": sum(len(certificate.public_bytes(Encoding.DER)) for certificate in chain),
    }
