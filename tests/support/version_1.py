"""Builds X.509 version 1 certificates, which openssl no longer issues from release 3.5 on."""

from __future__ import annotations

import datetime
from collections.abc import Callable
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, padding
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    PublicFormat,
    load_pem_private_key,
)

from tests.support.key_formats.forms import INTEGER, NULL, OBJECT, SEQUENCE, element

BITS, UTC_TIME = 3, 23
ECDSA_WITH_SHA256 = bytes.fromhex("2a8648ce3d040302")
RSA_WITH_SHA256 = bytes.fromhex("2a864886f70d01010b")


def version_1(leaf: bytes, issuer_key: bytes) -> bytes:
    """Reissue a PEM leaf as version 1, with the same subject, issuer, dates and key."""
    model = x509.load_pem_x509_certificate(leaf)
    algorithm, sign = scheme(load_pem_private_key(issuer_key, None))
    body = element(
        SEQUENCE,
        element(INTEGER, b"\x07"),
        algorithm,
        model.issuer.public_bytes(),
        element(SEQUENCE, time(model.not_valid_before_utc), time(model.not_valid_after_utc)),
        model.subject.public_bytes(),
        model.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo),
    )
    der = element(SEQUENCE, body, algorithm, element(BITS, b"\0", sign(body)))
    made = x509.load_der_x509_certificate(der)
    assert made.version is x509.Version.v1
    return made.public_bytes(Encoding.PEM)


def scheme(key: Any) -> tuple[bytes, Callable[[bytes], bytes]]:
    """Return the DER signature algorithm for a CA's key, and a function that signs with it."""
    if isinstance(key, ec.EllipticCurvePrivateKey):
        identifier = element(SEQUENCE, element(OBJECT, ECDSA_WITH_SHA256))
        return identifier, lambda body: key.sign(body, ec.ECDSA(hashes.SHA256()))
    identifier = element(SEQUENCE, element(OBJECT, RSA_WITH_SHA256), element(NULL))
    return identifier, lambda body: key.sign(body, padding.PKCS1v15(), hashes.SHA256())


def time(moment: datetime.datetime) -> bytes:
    """Encode a time as a DER UTCTime, which covers the years up to 2049."""
    return element(UTC_TIME, moment.strftime("%y%m%d%H%M%SZ").encode())
