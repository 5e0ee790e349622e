"""Certificates and revocation lists with chosen dates, in hours, and without key identifiers."""

from datetime import UTC, datetime, timedelta

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

import ztransport as zt

YEAR = 365 * 24


def _at(hours, now=None):
    return (now or datetime.now(UTC)) + timedelta(hours=hours)


class Issued:
    """A certificate and its key. It is a CA unless it is named "leaf"."""

    def __init__(self, name, issuer=None, *, age=YEAR, left=YEAR, key=None, extensions=()):
        self.key = key or ec.generate_private_key(ec.SECP256R1())
        self.name = x509.Name.from_rfc4514_string(f"CN={name}")
        self.serial, signer = x509.random_serial_number(), issuer or self
        builder = x509.CertificateBuilder(
            signer.name, self.name, self.key.public_key(), self.serial, _at(-age), _at(left)
        )
        for extension in x509.BasicConstraints(name != "leaf", None), *extensions:
            builder = builder.add_extension(extension, critical=False)
        certificate = builder.sign(signer.key, hashes.SHA256())
        self.pem, self.der = map(certificate.public_bytes, (Encoding.PEM, Encoding.DER))
        self.key_pem = self.key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
        self.chain = [self, *issuer.chain] if issuer else []

    def crl(
        self,
        serials=(),
        *,
        age=1,
        left=YEAR,
        extensions=(),
        encoding=Encoding.PEM,
        name=None,
        number=1,
        now=None,
    ):
        start, name = _at(-age, now), name or self.name
        entries = [x509.RevokedCertificateBuilder(serial, start).build() for serial in serials]
        builder = x509.CertificateRevocationListBuilder(name, start, _at(left), [], entries)
        numbers = [] if number is None else [x509.CRLNumber(number)]
        for extension in *numbers, *extensions:
            builder = builder.add_extension(extension, critical=False)
        return builder.sign(self.key, hashes.SHA256()).public_bytes(encoding)

    def tls(self, *more, **settings):
        chain = b"".join(one.pem for one in (*self.chain, *more))
        return zt.TLSConfig(certificate_chain=chain, **{"private_key": self.key_pem} | settings)

    def refusal(self, material):
        """Return why ``material`` refuses this certificate, or an empty string."""
        try:
            material.verify_chain([one.der for one in self.chain])
        except zt.TLSError as error:
            return str(error)
        return ""
