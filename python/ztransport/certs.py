"""Development certificates: an in-memory CA and the leaves that it issues.

For tests, benchmarks and experiments. Nothing is written to disk unless requested, and key files
are readable only by their owner.
"""

from __future__ import annotations

import datetime
import errno
import ipaddress
import os
import re
import shutil
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from ztransport._errors import ConfigurationError
from ztransport._formats.files import check_path, read_secret
from ztransport._ztransport import Material

__all__ = ["Authority", "Leaf", "create_authority", "load_authority", "read_certificates"]

KeyKind = Literal["ecdsa", "rsa"]
Usage = Literal["server", "client"]
PrivateKey = ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey

RSA_KEY_BITS = 2048
VALIDITY_DAYS = 30
CLOCK_SKEW_MINUTES = 5
COMMON_NAME_LENGTH_MAX = 64
AUTHORITY_NAMES = ("ca.pem", "ca.key")


@dataclass(frozen=True, slots=True)
class Leaf:
    """One issued certificate with its chain and key, both PEM.

    The chain has the leaf first and its CA last, so a node with ``trust=("chain",)`` trusts the CA.
    """

    chain_pem: bytes = field(repr=False)
    """The certificate, followed by that of its CA."""
    key_pem: bytes = field(repr=False)
    """The unencrypted private key, in PKCS#8."""

    def write(self, directory: Path, name: str) -> tuple[Path, Path]:
        """Write ``name``.chain.pem and ``name``.key.pem into ``directory``; the key with mode 0600.

        Files of these names are replaced by renaming, so a running node never reads half of one.
        A chain that cannot be replaced that way, such as a bind mount, is overwritten.
        """
        chain, key = directory / f"{name}.chain.pem", directory / f"{name}.key.pem"
        _write_pair(chain, self.chain_pem, key, self.key_pem)
        return chain, key


class Authority:
    """A certificate authority that issues leaves for dialling and listening."""

    def __init__(self, certificate: x509.Certificate, key: PrivateKey) -> None:
        self._certificate = certificate
        self._key = key

    @property
    def certificate_pem(self) -> bytes:
        """The CA's certificate, for peers to trust."""
        return self._certificate.public_bytes(serialization.Encoding.PEM)

    def issue(
        self,
        names: Sequence[str],
        *,
        key: KeyKind = "ecdsa",
        not_before: datetime.datetime | None = None,
        not_after: datetime.datetime | None = None,
        usages: Sequence[Usage] = ("server", "client"),
    ) -> Leaf:
        """Issue a leaf for host names, IP addresses and URIs, usable in both roles or in one.

        By default it is valid from five minutes ago for thirty days. Raises ValueError if ``names``
        is empty or has an invalid name.
        """
        if not names:
            raise ValueError("a leaf needs at least one host name or address")
        names = [names] if isinstance(names, str) else names
        leaf_key, common_name = _new_key(key), names[0][:COMMON_NAME_LENGTH_MAX]
        builder = _builder(common_name, self._certificate.subject, leaf_key, not_before, not_after)
        builder = _with_leaf_extensions(builder, names, self._certificate, usages)
        certificate = builder.sign(self._key, hashes.SHA256())
        pem = certificate.public_bytes(serialization.Encoding.PEM)
        return Leaf(chain_pem=pem + self.certificate_pem, key_pem=_key_pem(leaf_key))

    def revoke(self, leaves: Sequence[Leaf], *, days: float = VALIDITY_DAYS) -> bytes:
        """Return a CRL of the given leaves as PEM, valid for ``days`` from now."""
        now = datetime.datetime.now(datetime.UTC)
        builder = x509.CertificateRevocationListBuilder(
            self._certificate.subject,
            now - datetime.timedelta(minutes=CLOCK_SKEW_MINUTES),
            now + datetime.timedelta(days=days),
        )
        # The number counts microseconds, so that it orders two lists of the same second.
        number = x509.CRLNumber(int(now.timestamp() * 1e6))
        builder = builder.add_extension(number, critical=False)
        builder = builder.add_extension(_key_identifier(self._certificate), critical=False)
        for leaf in leaves:
            serial = x509.load_pem_x509_certificate(leaf.chain_pem).serial_number
            revoked = x509.RevokedCertificateBuilder(serial, now)
            builder = builder.add_revoked_certificate(revoked.build())
        revocations = builder.sign(self._key, hashes.SHA256())
        return revocations.public_bytes(serialization.Encoding.PEM)

    def write(self, directory: Path) -> tuple[Path, Path]:
        """Write ca.pem and, with mode 0600, ca.key into ``directory``."""
        certificate, key = (directory / name for name in AUTHORITY_NAMES)
        _write_pair(certificate, self.certificate_pem, key, _key_pem(self._key))
        return certificate, key


def create_authority(common_name: str, *, days: float = VALIDITY_DAYS) -> Authority:
    """Create a self-signed ECDSA P-256 CA that can issue leaves but no intermediate CAs."""
    key = _new_key("ecdsa")
    end = datetime.datetime.now(datetime.UTC) + datetime.timedelta(days=days)
    builder = _builder(common_name, _name(common_name), key, None, end)
    builder = builder.add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
    builder = builder.add_extension(
        _key_usage(digital_signature=False, key_cert_sign=True), critical=True
    )
    builder = builder.add_extension(
        x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False
    )
    return Authority(builder.sign(key, hashes.SHA256()), key)


def load_authority(directory: Path) -> Authority:
    """Load the CA that `Authority.write` saved. Raises `OSError` or `ValueError` if it cannot."""
    certificate, key = (directory / name for name in AUTHORITY_NAMES)
    key.stat()  # so that a missing key file raises OSError
    try:
        own = read_certificates(certificate)[0]
        pem = read_secret(key, "it should hold the key of the CA")
        loaded = serialization.load_pem_private_key(pem, None)
    except ConfigurationError as error:
        raise ValueError(str(error)) from None
    except TypeError:
        raise ValueError(f"{key}: is encrypted; decrypt it with `openssl pkey`") from None
    except ValueError:
        raise ValueError(f"{key}: holds no private key in PEM; restore the CA's key") from None
    if not isinstance(loaded, PrivateKey):
        raise ValueError(f"{key}: is neither an RSA nor an ECDSA key")  # noqa: TRY004
    if loaded.public_key() != own.public_key():
        raise ValueError(f"{key}: is not the key of {certificate}; restore the matching pair")
    extensions = (extension.value for extension in own.extensions)
    if not any(isinstance(value, x509.BasicConstraints) and value.ca for value in extensions):
        raise ValueError(f"{certificate}: has no CA:TRUE, so nodes would refuse what it signs")
    return Authority(own, loaded)


def read_certificates(path: Path) -> list[x509.Certificate]:
    """Read the certificates of a file as a node does. Raises `ConfigurationError`."""
    check_path("the file name", path)
    found = Material.read_certificates(path)
    try:
        return [x509.load_der_x509_certificate(der) for der in found]
    except ValueError:
        raise ConfigurationError(f"{path}: holds a malformed certificate") from None


def _write_pair(public: Path, public_pem: bytes, key: Path, key_pem: bytes) -> None:
    """Write certificates and their key.

    The key always gets a new file, because other users may have had access to the old one.
    """
    with _staged(key, key_pem, 0o600) as new_key:
        if not _replace_by_renaming(Path(os.path.realpath(public)), public_pem):
            public.write_bytes(public_pem)
        new_key.replace(key)


def _replace_by_renaming(path: Path, content: bytes) -> bool:
    """Rename a new file into place, with the old one's owner, mode and ACL.

    Returns `False` if no new file can stand for the old one: that is a mount point, has hard links,
    belongs to another user or is in a read-only folder.
    """
    old = path.stat() if path.exists() else None
    if old is not None and (old.st_nlink > 1 or not path.is_file()):
        return False
    try:
        with _staged(path, content, 0o666) as new:
            if old is not None:
                shutil.copystat(path, new)
                new.touch()  # Programs that watch the file need a new modification time.
                os.chown(new, old.st_uid, old.st_gid)
            new.replace(path)
    except OSError as error:
        if error.errno in (errno.ENOSPC, errno.EDQUOT):
            raise  # Writing in place could destroy the old content.
        return False
    return True


@contextmanager
def _staged(path: Path, content: bytes, mode: int) -> Iterator[Path]:
    """Yield a temporary file with this content, on the file system of ``path``."""
    with tempfile.TemporaryDirectory(dir=path.parent, prefix=".new-") as folder:
        new = Path(folder, path.name)
        new.touch(mode=mode)
        new.write_bytes(content)
        yield new


def _new_key(kind: KeyKind) -> PrivateKey:
    if kind == "ecdsa":
        return ec.generate_private_key(ec.SECP256R1())
    return rsa.generate_private_key(public_exponent=65537, key_size=RSA_KEY_BITS)


def _key_pem(key: PrivateKey) -> bytes:
    return key.private_bytes(
        serialization.Encoding.PEM,
        serialization.PrivateFormat.PKCS8,
        serialization.NoEncryption(),
    )


def _name(common_name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, common_name)])


def _builder(
    common_name: str,
    issuer: x509.Name,
    key: PrivateKey,
    not_before: datetime.datetime | None,
    not_after: datetime.datetime | None,
) -> x509.CertificateBuilder:
    now = datetime.datetime.now(datetime.UTC)
    start = not_before or now - datetime.timedelta(minutes=CLOCK_SKEW_MINUTES)
    end = not_after or now + datetime.timedelta(days=VALIDITY_DAYS)
    return (
        x509.CertificateBuilder()
        .subject_name(_name(common_name))
        .issuer_name(issuer)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(start)
        .not_valid_after(end)
    )


def _with_leaf_extensions(
    builder: x509.CertificateBuilder,
    names: Sequence[str],
    issuer: x509.Certificate,
    roles: Sequence[Usage],
) -> x509.CertificateBuilder:
    oids = {"server": ExtendedKeyUsageOID.SERVER_AUTH, "client": ExtendedKeyUsageOID.CLIENT_AUTH}
    usages = [oids[role] for role in roles]
    return (
        builder.add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(_key_usage(digital_signature=True, key_cert_sign=False), critical=True)
        .add_extension(x509.ExtendedKeyUsage(usages), critical=False)
        .add_extension(x509.SubjectAlternativeName([_san(name) for name in names]), critical=False)
        .add_extension(_key_identifier(issuer), critical=False)
    )


def _key_identifier(issuer: x509.Certificate) -> x509.AuthorityKeyIdentifier:
    try:
        own = issuer.extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value
    except x509.ExtensionNotFound:
        own = x509.SubjectKeyIdentifier.from_public_key(issuer.public_key())
    return x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(own)


def _key_usage(*, digital_signature: bool, key_cert_sign: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=digital_signature,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=key_cert_sign,
        crl_sign=key_cert_sign,
        encipher_only=False,
        decipher_only=False,
    )


def _san(name: str) -> x509.GeneralName:
    if "://" in name:
        return x509.UniformResourceIdentifier(name)
    try:
        return x509.IPAddress(ipaddress.ip_address(name))
    except ValueError:
        if not re.fullmatch(r"(\*\.)?([\w-]{1,63}\.)*[\w-]{1,63}", name, re.ASCII):
            text = "is not a host name, address or URI: leave out ports, spaces and prefixes"
            raise ValueError(f"{name!r} {text}") from None
        return x509.DNSName(name)
