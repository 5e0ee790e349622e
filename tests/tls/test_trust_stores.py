"""Trust stores as Java's tools and cert-manager write them."""

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.serialization import pkcs12

import ztransport as zt

LOCKED = serialization.BestAvailableEncryption(b"changeit")


def store(authority, encryption):
    issuer = x509.load_pem_x509_certificates(authority.issue("a").chain_pem)[-1]
    return pkcs12.serialize_java_truststore([pkcs12.PKCS12Certificate(issuer, b"ca")], encryption)


@pytest.mark.parametrize("encryption", [LOCKED, serialization.NoEncryption()])
async def test_a_client_without_its_own_key_can_use_a_pkcs12_trust_store(authority, encryption):
    leaf = authority.issue("127.0.0.1")
    own = zt.TLSConfig(certificate_chain=leaf.chain_pem, private_key=leaf.key_pem)
    trusting = zt.TLSConfig(trust=(store(authority, encryption),), private_key_password="changeit")
    async with (
        zt.open_node("127.0.0.1:0", cluster="c", node_id="server", tls=own) as server,
        zt.open_node(None, cluster="c", node_id="client", tls=trusting) as client,
    ):
        assert (await client.connect(server.address)).identity is not None


@pytest.mark.parametrize(
    ("password", "expected_text"), [(None, "is encrypted"), ("other", "it is wrong")]
)
def test_an_encrypted_trust_store_needs_the_right_password(authority, password, expected_text):
    with pytest.raises(zt.ConfigurationError, match=expected_text):
        zt.TLSConfig(trust=(store(authority, LOCKED),), private_key_password=password).load()


def test_a_store_with_a_legacy_cipher_is_refused_with_the_remedy(authority):
    builder = serialization.PrivateFormat.PKCS12.encryption_builder()
    legacy = builder.key_cert_algorithm(pkcs12.PBES.PBESv1SHA1And3KeyTripleDESCBC).build(b"x")
    with pytest.raises(zt.ConfigurationError, match="Modern2023"):
        zt.TLSConfig(trust=(store(authority, legacy),), private_key_password="x").load()


@pytest.mark.parametrize("magic", ["feedfeed", "cececece"])
def test_jks_stores_are_rejected_with_the_keytool_conversion_command(magic):
    content = bytes.fromhex(f"{magic} 00000002 00000000") + bytes(20)
    for settings in ({"trust": (content,)}, {"private_key": content}):
        with pytest.raises(zt.ConfigurationError, match=r"JKS.*keytool -importkeystore"):
            zt.TLSConfig(**settings).load()
