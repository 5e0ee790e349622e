"""Mutual TLS handshakes with other TLS libraries, as client and as server.

A library that is not installed is skipped with the reason.
"""

from __future__ import annotations

import ctypes
import datetime
import ipaddress
import re
import shutil
import subprocess
import sys
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import trio
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from cryptography.hazmat.primitives.serialization import pkcs12

import ztransport as zt

HERE = Path(__file__).parent / "peers/handshakes"
BUILD_SECONDS_MAX = 120
STORE_PASSWORD = b"handshakes"
KEYS: dict[str, Callable[[], Any]] = {
    "RSA-2048": lambda: rsa.generate_private_key(65537, 2048),
    "P-256": lambda: ec.generate_private_key(ec.SECP256R1()),
    "P-384": lambda: ec.generate_private_key(ec.SECP384R1()),
    "P-521": lambda: ec.generate_private_key(ec.SECP521R1()),
    "Ed25519": ed25519.Ed25519PrivateKey.generate,
}


@dataclass(frozen=True)
class Files:
    """The paths of a chain, its key, its CA, and a PKCS#12 store of all three."""

    chain: Path
    key: Path
    ca: Path
    store: Path

    @property
    def tls(self) -> zt.TLSConfig:
        """A node's mutual TLS configuration with these files."""
        return zt.TLSConfig(
            certificate_chain_path=self.chain,
            private_key_path=self.key,
            trust=(self.ca,),
            client_auth="required",
        )


def certificate(name: str, key: Any, issuer: str, signer: Any, *, ca: bool) -> x509.Certificate:
    now, day = datetime.datetime.now(datetime.UTC), datetime.timedelta(days=1)
    subject, above = (
        x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, text)]) for text in (name, issuer)
    )
    names = x509.SubjectAlternativeName([x509.IPAddress(ipaddress.ip_address("127.0.0.1"))])
    builder = (
        x509.CertificateBuilder(above, subject, key.public_key(), x509.random_serial_number())
        .not_valid_before(now - day)
        .not_valid_after(now + day)
        .add_extension(x509.BasicConstraints(ca=ca, path_length=None), critical=True)
        .add_extension(names, critical=False)
    )
    return builder.sign(signer, hashes.SHA256())


@pytest.fixture(scope="session", params=KEYS)
def files(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Files:
    """Write a certificate and its files for each key type."""
    folder = tmp_path_factory.mktemp("handshakes")
    above, key = ec.generate_private_key(ec.SECP256R1()), KEYS[request.param]()
    root = certificate("root", above, "root", above, ca=True)
    leaf = certificate("leaf", key, "root", above, ca=False)
    form, plain = serialization.Encoding.PEM, serialization.NoEncryption()
    made = Files(*(folder / name for name in ("chain.pem", "key.pem", "ca.pem", "store.p12")))
    made.chain.write_bytes(leaf.public_bytes(form) + root.public_bytes(form))
    made.ca.write_bytes(root.public_bytes(form))
    made.key.touch(mode=0o600)
    made.key.write_bytes(key.private_bytes(form, serialization.PrivateFormat.PKCS8, plain))
    sealed = serialization.BestAvailableEncryption(STORE_PASSWORD)
    store = pkcs12.serialize_key_and_certificates(b"leaf", key, leaf, [root], sealed)
    made.store.write_bytes(store)
    return made


def needs(command: str) -> str:
    """Return a command's path, or skip the test if it is not installed."""
    if (path := shutil.which(command)) is None:
        pytest.skip(f"needs the command {command}")
    return path


def built(command: list[str], folder: Path) -> None:
    done = subprocess.run(
        command, cwd=folder, capture_output=True, text=True, timeout=BUILD_SECONDS_MAX, check=False
    )
    assert done.returncode == 0, done.stderr


def openssl(role: str, port: int, files: Files) -> list[str]:
    own = ["-cert", str(files.chain), "-key", str(files.key), "-CAfile", str(files.ca)]
    own += ["-cert_chain", str(files.chain), "-alpn", "zt/1", "-tls1_3", "-verify_return_error"]
    if role == "client":
        return [needs("openssl"), "s_client", "-connect", f"127.0.0.1:{port}", "-quiet", *own]
    listening = ["-accept", "127.0.0.1:0", "-naccept", "1", "-Verify", "2", "-rev"]
    return [needs("openssl"), "s_server", *listening, *own]


@pytest.fixture(scope="session")
def peers(tmp_path_factory: pytest.TempPathFactory) -> Callable[..., list[str]]:
    """Return a function that builds a library's command line, compiling its peer once."""
    folder = tmp_path_factory.mktemp("peers")

    def command(library: str, role: str, port: int, files: Files) -> list[str]:
        arguments = [role, str(port), str(files.chain), str(files.key), str(files.ca)]
        match library:
            case "OpenSSL":
                return openssl(role, port, files)
            case "Python":
                return [sys.executable, str(HERE / "python_peer.py"), *arguments]
            case "GnuTLS":
                try:
                    ctypes.CDLL("libgnutls.so.30")
                except OSError as error:
                    pytest.skip(f"needs GnuTLS: {error}")
                return [sys.executable, str(HERE / "gnutls_peer.py"), *arguments]
            case "Go":
                if not (program := folder / "peer").exists():
                    built([needs("go"), "build", "-o", str(program), str(HERE / "peer.go")], folder)
                return [str(program), *arguments]
        if not (folder / "Peer.class").exists():
            built([needs("javac"), "-d", str(folder), str(HERE / "Peer.java")], folder)
        arguments[2] = str(files.store)
        return [needs("java"), "-XX:TieredStopAtLevel=1", "-cp", str(folder), "Peer", *arguments]

    return command


every_library = pytest.mark.parametrize("library", ["OpenSSL", "GnuTLS", "Go", "Java", "Python"])


@every_library
async def test_a_node_completes_mutual_tls_with_clients_of_other_libraries(
    library: str, files: Files, peers: Callable[..., list[str]]
) -> None:
    """The client sends invalid ZT/1. Receiving the node's FAULT frame shows that TLS works."""
    async with zt.open_node("127.0.0.1:0", cluster="c", node_id="n", tls=files.tls) as node:
        port = int(node.address.rpartition(":")[2])
        command = peers(library, "client", port, files)
        done = await trio.run_process(
            command, stdin=bytes(64), capture_stdout=True, capture_stderr=True, check=False
        )
        assert done.returncode == 0, done.stderr.decode()
        assert library != "OpenSSL" or done.stdout
        assert set(node.statistics().closed) == {"bad_preface"}


@every_library
async def test_a_node_completes_mutual_tls_with_servers_of_other_libraries(
    library: str, files: Files, peers: Callable[..., list[str]]
) -> None:
    command = peers(library, "server", 0, files)
    process = await trio.lowlevel.open_process(
        command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT
    )
    assert process.stdout is not None
    try:
        output = b""
        while (port := re.search(rb"(?:port |ACCEPT \S+:)(\d+)\s", output)) is None:
            output += await process.stdout.receive_some()
        async with zt.open_node(None, cluster="c", node_id="n", tls=files.tls) as node:
            with pytest.raises(zt.Error) as caught:
                await node.connect(f"127.0.0.1:{int(port[1])}", pooled=False)
        output += b"".join([part async for part in process.stdout])
        assert b"accepted" in output or b"Peer certificate: CN = leaf" in output, (
            output,
            caught.value,
        )
        assert not isinstance(caught.value, zt.TLSError), caught.value
    finally:
        process.kill()
        await process.wait()
