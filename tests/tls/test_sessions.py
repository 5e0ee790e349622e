"""TLS sessions on every backend: negotiated parameters, identities and typed failures."""

from __future__ import annotations

import contextlib
import datetime
import socket
import ssl
import tempfile
import threading
from collections.abc import Iterator
from contextlib import AbstractAsyncContextManager, contextmanager
from pathlib import Path
from typing import Any

import pytest

import ztransport
from tests.support.backends import CLUSTER, HANG_SECONDS, Backend, every_backend, open_node
from tests.support.tls import LOOPBACK, config
from ztransport.certs import Authority, Leaf, create_authority


def tls_node(
    backend: Backend, tls: ztransport.TLSConfig | None, address: str | None = "127.0.0.1:0"
) -> AbstractAsyncContextManager[Any]:
    return open_node(backend, address, cluster=CLUSTER, tls=tls)


@every_backend
async def test_a_default_tls_session_carries_requests_and_reports_its_parameters(
    backend: Backend, authority: Authority
) -> None:
    server_tls = config(authority.issue(LOOPBACK))
    client_tls = ztransport.TLSConfig(trust=(authority.certificate_pem,))
    async with (
        tls_node(backend, server_tls) as server,
        tls_node(backend, client_tls, None) as client,
    ):
        server.handle("echo", lambda message: message.payload)
        peer = await client.connect(server.address)
        for size in (0, 1, 16_384, 1 << 20):
            assert await peer.request("echo", bytes(size)) == bytes(size)
        assert (peer.tls.version, peer.tls.alpn) == ("TLSv1.3", "zt/1")
        assert peer.tls.cipher_suite == "TLS_AES_128_GCM_SHA256"
        assert peer.tls.group == "X25519MLKEM768"
        assert peer.tls.certificate_not_after > datetime.datetime.now(datetime.UTC)
        assert "localhost" in peer.identity.dns
        assert "127.0.0.1" in peer.identity.ip


@every_backend
def test_tls_credentials_can_be_loaded_from_files(
    backend: Backend, authority: Authority, tmp_path: Path
) -> None:
    chain, key = authority.issue(LOOPBACK).write(tmp_path, "node")
    (tmp_path / "ca.pem").write_bytes(authority.certificate_pem)
    tls = ztransport.TLSConfig(
        certificate_chain_path=chain, private_key_path=str(key), trust=(tmp_path / "ca.pem",)
    )

    async def main() -> None:
        async with tls_node(backend, tls) as node:
            node.handle("echo", lambda message: message.payload)
            peer = await node.connect(node.address)
            assert await peer.request("echo", b"x") == b"x"

    backend.run(main)


@every_backend
async def test_loading_a_private_key_does_not_block_the_event_loop(
    backend: Backend, authority: Authority
) -> None:
    leaf, opening, opened = authority.issue(LOOPBACK), threading.Event(), threading.Event()

    def key() -> bytes:
        opening.set()
        assert opened.wait(HANG_SECONDS), "the loop waits for the key"
        return leaf.key_pem

    tls = ztransport.TLSConfig(certificate_chain=leaf.chain_pem, private_key=key)

    async def open_one() -> None:
        async with tls_node(backend, tls) as node:
            assert node.address

    async with backend.tasks() as tasks:
        tasks.start(open_one)
        while not opening.is_set():
            await backend.checkpoint()
        opened.set()


@every_backend
async def test_mutual_tls_gives_handlers_the_clients_identity(
    backend: Backend, authority: Authority
) -> None:
    seen: list[Any] = []
    server_tls = config(authority.issue(LOOPBACK), client_auth="required")
    client_tls = config(authority.issue(["client.example"]))
    async with (
        tls_node(backend, server_tls) as server,
        tls_node(backend, client_tls, None) as client,
    ):
        server.handle("who", lambda message: seen.append(message.peer.identity))
        peer = await client.connect(server.address)
        await peer.request("who", b"")
    assert [identity.dns for identity in seen] == [("client.example",)]


@every_backend
def test_a_node_can_use_different_certificates_as_client_and_as_server(
    backend: Backend, authority: Authority, tmp_path: Path
) -> None:
    chain, key = authority.issue(["client.example"], usages=("client",)).write(tmp_path, "client")
    tls = config(
        authority.issue(LOOPBACK, usages=("server",)),
        client_certificate_chain_path=chain,
        client_private_key_path=key,
        client_auth="required",
    )
    assert {chain, key} <= set(tls.files())

    async def main() -> None:
        async with tls_node(backend, tls) as node:
            node.handle("who", lambda message: message.peer.identity.dns[0].encode())
            peer = await node.connect(node.address)
            assert await peer.request("who", b"") == b"client.example"
            assert "localhost" in peer.identity.dns

    backend.run(main)


@every_backend
async def test_a_dialer_without_certificate_has_no_identity(
    backend: Backend, authority: Authority
) -> None:
    seen: list[Any] = []
    server_tls = config(authority.issue(LOOPBACK), client_auth="optional")
    client_tls = ztransport.TLSConfig(trust=(authority.certificate_pem,))
    async with (
        tls_node(backend, server_tls) as server,
        tls_node(backend, client_tls, None) as client,
    ):
        server.handle("who", lambda message: seen.append(message.peer.identity))
        await (await client.connect(server.address)).request("who", b"")
    assert seen == [None]


async def assert_refused(
    backend: Backend, server_tls: Any, client_tls: Any, expected: type
) -> None:
    """Assert that connecting raises ``expected``."""
    async with (
        tls_node(backend, server_tls) as server,
        tls_node(backend, client_tls, None) as client,
    ):
        with pytest.raises(expected):
            await client.connect(server.address)


@contextmanager
def openssl_listener(leaf: Leaf) -> Iterator[str]:
    """Run a TLS server with Python's `ssl` that presents any ``leaf``, and yield its address."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.set_alpn_protocols(["zt/1"])
    with tempfile.TemporaryDirectory() as folder:
        context.load_cert_chain(*leaf.write(Path(folder), "server"))

    def serve(listener: socket.socket) -> None:
        connection, _ = listener.accept()
        with connection, contextlib.suppress(OSError):
            context.wrap_socket(connection, server_side=True).recv(1)

    with socket.create_server(("127.0.0.1", 0)) as listener:
        thread = threading.Thread(target=serve, args=(listener,))
        thread.start()
        yield f"127.0.0.1:{listener.getsockname()[1]}"
        thread.join()


async def assert_openssl_listener_refused(
    backend: Backend, leaf: Leaf, tls: Any, expected: type
) -> None:
    """Assert that dialling a Python `ssl` server that presents ``leaf`` raises ``expected``.

    This is for certificates that a node would refuse to load.
    """
    with openssl_listener(leaf) as address:
        async with tls_node(backend, tls, None) as client:
            with pytest.raises(expected):
                await client.connect(address, pooled=False)


@every_backend
async def test_each_handshake_failure_raises_its_own_exception_type(
    backend: Backend, authority: Authority
) -> None:
    zt = backend.zt
    day = datetime.timedelta(days=1)
    now = datetime.datetime.now(datetime.UTC)
    good = config(authority.issue(LOOPBACK))
    trusting = ztransport.TLSConfig(trust=(authority.certificate_pem,))
    other_ca = ztransport.TLSConfig(trust=(create_authority("other").certificate_pem,))
    expired = authority.issue(LOOPBACK, not_before=now - 2 * day, not_after=now - day)
    early = authority.issue(LOOPBACK, not_before=now + day, not_after=now + 2 * day)
    misnamed = config(authority.issue(["elsewhere.example"]))
    strict = config(authority.issue(LOOPBACK), client_auth="required")
    await assert_refused(backend, good, other_ca, zt.UntrustedIssuer)
    await assert_openssl_listener_refused(backend, expired, trusting, zt.CertificateExpired)
    await assert_openssl_listener_refused(backend, early, trusting, zt.CertificateNotYetValid)
    await assert_refused(backend, misnamed, trusting, zt.NameMismatch)
    await assert_refused(backend, strict, trusting, zt.ClientCertificateRequired)
    await assert_refused(backend, None, trusting, zt.PlaintextPeer)
    await assert_refused(backend, good, None, zt.TLSPeer)


@every_backend
async def test_verify_hostname_false_accepts_a_certificate_for_another_name(
    backend: Backend, authority: Authority
) -> None:
    misnamed = config(authority.issue(["elsewhere.example"]))
    tls = ztransport.TLSConfig(trust=(authority.certificate_pem,), verify_hostname=False)
    async with tls_node(backend, misnamed) as server, tls_node(backend, tls, None) as client:
        assert (await client.connect(server.address)).is_up


@every_backend
async def test_server_name_overrides_the_name_that_the_certificate_must_match(
    backend: Backend, authority: Authority
) -> None:
    """`server_name` is needed when a server is reached through a tunnel or a forwarded port."""
    trusting = ztransport.TLSConfig(trust=(authority.certificate_pem,))
    async with (
        tls_node(backend, config(authority.issue(["broker-0.svc"]))) as server,
        tls_node(backend, trusting, None) as client,
        open_node(backend, None, cluster=CLUSTER, tls=None) as plain,
    ):
        peer = await client.connect(server.address, server_name="broker-0.svc")
        assert peer.identity.dns == ("broker-0.svc",)
        assert peer is await client.connect(server.address, server_name="broker-0.svc")
        for name in (None, "broker-1.svc"):
            with pytest.raises(ztransport.NameMismatch):
                await client.connect(server.address, server_name=name)
        with pytest.raises(ztransport.ConfigurationError, match="needs TLS"):
            await plain.connect(server.address, server_name="broker-0.svc")


@every_backend
async def test_the_configured_cipher_suite_and_key_exchange_group_are_negotiated(
    backend: Backend, authority: Authority
) -> None:
    tls = config(
        authority.issue(LOOPBACK),
        cipher_suites=("TLS_CHACHA20_POLY1305_SHA256",),
        groups=("x25519",),
    )
    async with tls_node(backend, tls) as node:
        peer = await node.connect(node.address)
        assert peer.tls.cipher_suite == "TLS_CHACHA20_POLY1305_SHA256"
        assert peer.tls.group == "X25519"


@every_backend
@pytest.mark.parametrize(
    ("offered", "chosen"),
    [
        (("X25519", "SECP384R1", "X25519MLKEM768"), "X25519MLKEM768"),
        (("X25519", "SECP384R1"), "SECP384R1"),
        (("SECP256R1", "X25519"), "SECP256R1"),
        (("X25519", "SECP256R1"), "X25519"),
    ],
)
async def test_a_listener_chooses_the_strongest_group_and_then_the_dialers_first(
    backend: Backend, authority: Authority, offered: tuple[str, ...], chosen: str
) -> None:
    async with tls_node(backend, config(authority.issue(LOOPBACK), groups=offered)) as node:
        assert (await node.connect(node.address)).tls.group == chosen


@pytest.mark.parametrize(
    "choices",
    [
        {"certificate_chain_path": "/nonexistent/chain.pem", "private_key_path": "/nonexistent/k"},
        {"certificate_chain": b"not PEM", "private_key": b"not PEM"},
        {"trust": (b"not PEM",)},
        {"trust": ("/nonexistent/ca.pem",)},
        {"trust": ("chain",), "client_auth": "sometimes"},
        {"trust": ("chain",), "cipher_suites": ("TLS_NULL",)},
    ],
)
def test_an_invalid_tls_config_is_rejected_on_load(choices: dict[str, Any]) -> None:
    with pytest.raises(ztransport.ConfigurationError):
        ztransport.TLSConfig(**choices).load()


def test_conflicting_or_malformed_tls_config_arguments_are_rejected() -> None:
    with pytest.raises(ztransport.ConfigurationError, match="not both"):
        ztransport.TLSConfig(private_key_path="k", private_key=b"k")
    with pytest.raises(ztransport.ConfigurationError, match="trust must be a tuple"):
        ztransport.TLSConfig(trust="chain")  # type: ignore[arg-type]
    with pytest.raises(ztransport.ConfigurationError, match="profile"):
        ztransport.TLSConfig(profile="lax")  # type: ignore[arg-type]


def test_the_private_key_appears_in_no_repr_or_error(authority: Authority) -> None:
    leaf = authority.issue(LOOPBACK)
    shown = repr(config(leaf, trust=(leaf.key_pem,)))
    assert "PRIVATE" not in shown
    assert leaf.key_pem.decode().splitlines()[1] not in shown
    with pytest.raises(ztransport.ConfigurationError) as caught:
        config(leaf, private_key_path=None, groups=("none",)).load()
    assert leaf.key_pem.decode().splitlines()[1] not in str(caught.value)
