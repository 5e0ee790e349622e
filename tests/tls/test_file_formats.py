"""Certificate and key files in forms that nodes do not read: the error names the form."""

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding, pkcs7

import ztransport as zt
from tests.support.pki import Issued


@pytest.fixture
def own():
    return Issued("leaf", Issued("root"))


def load(own, setting, content):
    settings = {"certificate_chain": own.pem, "private_key": own.key_pem}
    return zt.TLSConfig(**settings | {setting: [content] if setting == "trust" else content}).load()


@pytest.mark.parametrize("setting", ["certificate_chain", "private_key", "trust"])
def test_a_missing_line_break_and_utf_16_are_named(own, setting):
    with pytest.raises(zt.ConfigurationError, match="lacks a line break after a PEM END line"):
        load(own, setting, own.pem.strip() + own.key_pem)
    for encoding in "utf-16", "utf-16-be":
        with pytest.raises(zt.ConfigurationError, match="is text in UTF-16"):
            load(own, setting, (own.pem + own.key_pem).decode().encode(encoding))


def bundle_of(one, encoding):
    return pkcs7.serialize_certificates([x509.load_der_x509_certificate(one.der)], encoding)


@pytest.mark.parametrize("setting", ["certificate_chain", "trust"])
@pytest.mark.parametrize("encoding", [Encoding.DER, Encoding.PEM])
def test_a_pkcs7_bundle_is_named(own, setting, encoding):
    with pytest.raises(zt.ConfigurationError, match=r"PKCS#7 bundle.*openssl pkcs7"):
        load(own, setting, bundle_of(own, encoding))


def test_a_binary_pkcs7_bundle_does_not_invalidate_the_rest_of_trust(own):
    material = zt.TLSConfig(trust=[bundle_of(own, Encoding.DER), own.pem]).load()
    assert ["PKCS#7" in text for text in material.warnings] == [True]
    assert own.refusal(material) == ""
