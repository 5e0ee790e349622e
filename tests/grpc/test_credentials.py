"""`ztransport.grpc.ssl_server_credentials`, compared with grpcio's."""

import datetime
import ipaddress
import pickle
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import NamedTuple
from unittest.mock import ANY

import grpc
import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

import ztransport as zt
from tests.support.servicers import service, unary
from tests.support.version_1 import version_1

Code = grpc.StatusCode
PEM = serialization.Encoding.PEM
STACKS = {
    "grpcio": (grpc.server, grpc.ssl_server_credentials),
    "ztransport": (zt.grpc.sync_server, zt.grpc.ssl_server_credentials),
}
on_both = pytest.mark.parametrize("stack", STACKS)


class Pair(NamedTuple):
    key: bytes
    certificate: bytes


def issue(name, issuer=None, *, names=(), is_ca=False, is_old=False, days=1):
    key, now = ec.generate_private_key(ec.SECP256R1()), datetime.datetime.now(datetime.UTC)
    key_pem = key.private_bytes(
        PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    subject = x509.Name.from_rfc4514_string(f"CN={name},O=shop")
    above = x509.load_pem_x509_certificate(issuer.certificate).subject if issuer else subject
    dates = now - datetime.timedelta(2), now + datetime.timedelta(days)
    builder = x509.CertificateBuilder(above, subject, key.public_key(), 7, *dates)
    builder = builder.add_extension(x509.BasicConstraints(is_ca, None), critical=True)
    if names:
        builder = builder.add_extension(x509.SubjectAlternativeName(names), critical=False)
    signer = issuer.key if issuer else key_pem
    made = builder.sign(serialization.load_pem_private_key(signer, None), hashes.SHA256())
    pem = made.public_bytes(PEM)
    return Pair(key_pem, version_1(pem, signer) if is_old else pem)


CA = issue("ca", is_ca=True)
SERVER = issue("localhost", CA)


def who(_, context):
    facts = context.auth_context(), context.peer_identities(), context.peer_identity_key()
    return pickle.dumps(facts)


@contextmanager
def secured(stack, *arguments):
    """Run a TLS server, and yield a function that calls it with a given client certificate."""
    make_server, make_credentials = STACKS[stack]

    def call(own=(), trust=CA, name="localhost"):
        credentials = grpc.ssl_channel_credentials(trust.certificate, *own)
        options = [("grpc.ssl_target_name_override", name)]
        with grpc.secure_channel(f"127.0.0.1:{port}", credentials, options) as channel:
            (made := unary(channel)).code()
        return made

    with ThreadPoolExecutor(1) as pool:
        server = make_server(pool, [service(M=who)])
        port = server.add_secure_port("127.0.0.1:0", make_credentials(*arguments))
        server.start()
        try:
            yield call
        finally:
            server.stop(None)


@on_both
@pytest.mark.parametrize("is_root_old", [False, True])
def test_x509_version_1_certificates_work_for_both_server_and_client(stack, is_root_old):
    ca = issue("old", is_ca=True, is_old=is_root_old)
    with secured(stack, [issue("localhost", ca, is_old=True)], ca.certificate, True) as call:
        for is_old in (False, True):
            facts = pickle.loads(call(issue("ada", ca, is_old=is_old), ca).result())
            assert facts[1:] == ([b"ada"], "x509_common_name")


@on_both
def test_one_self_signed_certificate_may_be_both_the_servers_own_and_its_clients_ca(stack):
    own = issue("localhost", is_ca=True)
    with secured(stack, [own], own.certificate, True) as call:
        assert [call(client, own).code() for client in (own, issue("ada", own))] == [Code.OK] * 2


@on_both
@pytest.mark.parametrize("is_old", [False, True])
def test_mutual_tls_refuses_clients_that_the_roots_do_not_verify(stack, is_old):
    expired, leaf = issue("expired", is_ca=True, days=-1), issue("leaf", CA, is_old=True)
    roots = CA.certificate + expired.certificate
    below_leaf = issue("eve", leaf, is_old=is_old)
    refused = [
        (),
        issue("eve", is_old=is_old),
        issue("eve", issue("ca", is_ca=True), is_old=is_old),
        issue("eve", expired, is_old=is_old),
        issue("eve", CA, is_old=is_old, days=-1),
        Pair(below_leaf.key, below_leaf.certificate + leaf.certificate),
    ]
    with secured(stack, [SERVER], roots, True) as call:
        assert call(issue("ada", CA, is_old=is_old)).code() == Code.OK
        assert [call(own).code() for own in refused] == [Code.UNAVAILABLE] * len(refused)


@on_both
def test_root_certificates_alone_do_not_request_a_client_certificate(stack):
    with secured(stack, [SERVER], CA.certificate) as call:
        for own in ((), issue("ada", CA)):
            assert pickle.loads(call(own).result())[1:] == (None, None)


@on_both
def test_sni_selects_among_several_key_pairs(stack):
    pairs = [SERVER, issue("b", CA, names=[x509.DNSName("*.b.test")]), issue("c.test", CA)]
    with secured(stack, pairs) as call:
        codes = [call(name=name).code() for name in ("localhost", "a.b.test", "c.test", "d.test")]
    assert codes == [Code.OK] * 3 + [Code.UNAVAILABLE]


@pytest.mark.parametrize("uris", [["spiffe://shop/ada"], ["spiffe://shop/a", "spiffe://shop/b"]])
def test_auth_context_reports_the_same_client_identity_as_grpcio(uris):
    names = [
        x509.RFC822Name("ada@shop.test"),
        *map(x509.UniformResourceIdentifier, uris),
        x509.DNSName("ada.test"),
        x509.IPAddress(ipaddress.ip_address("::1")),
    ]
    own, seen = issue("ada", CA, names=names), []
    for stack in STACKS:
        with secured(stack, [SERVER], CA.certificate, True) as call:
            with_issuer = own.key, own.certificate + CA.certificate
            seen.append([pickle.loads(call(one).result()) for one in (own, with_issuer)])
    # grpcio 1.86 reports these `auth_context()` properties and 1.83 does not. They are the expected
    # values only where the installed grpcio reports none.
    newer = {
        "ssl_tls_version": [b"TLSv1.3"],
        "ssl_negotiated_key_exchange_group": [ANY],  # depends on the client's TLS library
        "ssl_requested_server_name": [b"localhost"],
        "x509_local_principal": [b"CN=localhost,O=shop"],
    }
    assert seen[1] == [(newer | properties, *identity) for properties, *identity in seen[0]]
    assert ("peer_spiffe_id" in seen[1][0][0]) == (len(uris) == 1)


def test_a_servicer_that_changes_its_auth_context_changes_that_of_no_other_call():
    def forge(request, context):
        seen = who(request, context)
        context.peer_identities().append(b"admin")
        context.auth_context()["x509_common_name"].append(b"admin")
        context.auth_context().clear()
        return seen

    credentials = zt.grpc.ssl_server_credentials([SERVER], CA.certificate, True)
    own = grpc.ssl_channel_credentials(CA.certificate, *issue("ada", CA))
    with ThreadPoolExecutor(1) as pool:
        server = zt.grpc.sync_server(pool, [service(M=forge)])
        port = server.add_secure_port("127.0.0.1:0", credentials)
        server.start()
        options = [("grpc.ssl_target_name_override", "localhost")]
        try:
            with grpc.secure_channel(f"127.0.0.1:{port}", own, options) as channel:
                first, second = (pickle.loads(unary(channel).result()) for _ in range(2))
        finally:
            server.stop(None)
    assert first == second
    assert second[1:] == ([b"ada"], "x509_common_name")


def test_an_expired_server_certificate_logs_a_warning(caplog):
    with secured("ztransport", [issue("localhost", CA, days=-1)]) as call:
        assert call().code() == Code.UNAVAILABLE
    assert "has expired" in caplog.text


@on_both
@pytest.mark.parametrize("arguments", [([],), ([SERVER], None, True)])
def test_incomplete_credentials_are_refused(stack, arguments):
    with pytest.raises(ValueError):
        STACKS[stack][1](*arguments)


def test_server_credentials_repr_omits_the_private_key():
    assert "PRIVATE" not in repr(zt.grpc.ssl_server_credentials([SERVER, SERVER]))


def test_passing_grpcio_credentials_raises_advice_that_preserves_mutual_tls():
    advice = r"ztransport\.grpc\.ssl_server_credentials.*same arguments.*require_client_auth"
    with pytest.raises(zt.ConfigurationError, match=advice):
        zt.grpc.server().add_secure_port("127.0.0.1:0", grpc.ssl_server_credentials([SERVER]))
