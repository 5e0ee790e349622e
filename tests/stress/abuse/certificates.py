"""Certificates that are expensive to verify, presented to our listener and to our dialer."""

from __future__ import annotations

import contextlib
import datetime
import itertools
import socket
import ssl
import statistics
import string
import threading
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import trio
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

import ztransport as zt
from tests.abuse.raw import ALPN, HOST, Ended, Raw, dial
from tests.stress.abuse.cases import Case
from tests.stress.abuse.handshakes import dial_error
from tests.stress.abuse.stage import cpu_s

NAMES = 10_000
NAMES_MS_MAX = 50.0
REFUSAL_CPU_MS_MAX = 100.0
TRIES = 10
LONG_CHAIN_BYTES = 100_000
MAZE_CERTIFICATES = 150
"""About as many certificates as fit into a handshake message of 64 KiB."""


@dataclass(frozen=True, slots=True)
class ChainFiles:
    """The PEM files of a certificate chain and of its private key."""

    chain: Path
    key: Path


def many_certificate_names(case: Case) -> None:
    """A certificate with 10,000 names is checked within 50 ms, by both listener and dialer."""
    short = ("".join(four) for four in itertools.product(string.ascii_lowercase, repeat=4))
    many = list(itertools.islice(short, NAMES))
    listed = _issue(case, "names", many)
    files = [_present_to_listener(case, listed, refused=False) for _ in range(TRIES)]
    wall, cpu = (statistics.median(one[place] for one in files) for place in (0, 1))
    case.checks.at_most("listener", wall, NAMES_MS_MAX, "ms")
    case.checks.at_most("its CPU", cpu, NAMES_MS_MAX, "ms")
    _dial(case, "names", listed, zt.NameMismatch, NAMES_MS_MAX)


def expensive_chains(case: Case) -> None:
    """An oversized or deliberately ambiguous certificate chain is refused within 100 CPU-ms."""
    filler = case.stage.leaf.chain_pem
    der_bytes = len(ssl.PEM_cert_to_DER_cert(filler[: filler.index(b"-----END") + 25].decode()))
    long = _issue(case, "long", [HOST])
    with long.chain.open("ab") as chain:
        chain.write(filler * (LONG_CHAIN_BYTES // der_bytes))
    for name, files, error in (
        ("100 kB", long, zt.TLSError),
        ("maze", _maze(case, anchor_name="maze"), zt.TLSError),
        ("maze below the authority's name", _maze(case, _subject(case)), zt.TLSError),
    ):
        cpu = [_present_to_listener(case, files, refused=True)[1] for _ in range(TRIES)]
        case.checks.at_most(f"{name}: listener", max(cpu), REFUSAL_CPU_MS_MAX, "CPU-ms")
        _dial(case, name, files, error, REFUSAL_CPU_MS_MAX)


def _issue(case: Case, name: str, names: list[str]) -> ChainFiles:
    chain, key = case.stage.authority.issue(names).write(case.stage.directory, name)
    return ChainFiles(chain, key)


def _subject(case: Case) -> str:
    authority = x509.load_pem_x509_certificate(case.stage.authority.certificate_pem)
    (name,) = authority.subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME)
    return str(name.value)


def _maze(case: Case, anchor_name: str) -> ChainFiles:
    """Build a chain of untrusted CAs with the same subject, so each could have issued any other."""
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, anchor_name)])
    keys = [ec.generate_private_key(ec.SECP256R1()) for _ in range(MAZE_CERTIFICATES)]
    issuers = [_certificate(name, key, signer) for key, signer in itertools.pairwise(keys)]
    leaf_key = ec.generate_private_key(ec.SECP256R1())
    leaf = _certificate(name, leaf_key, keys[-1], x509.Name([]))
    folder = case.stage.directory
    files = ChainFiles(folder / "maze.chain.pem", folder / "maze.key.pem")
    pem = (one.public_bytes(serialization.Encoding.PEM) for one in [leaf, *issuers])
    files.chain.write_bytes(b"".join(pem))
    files.key.write_bytes(
        leaf_key.private_bytes(
            serialization.Encoding.PEM,
            serialization.PrivateFormat.PKCS8,
            serialization.NoEncryption(),
        )
    )
    return files


def _certificate(
    issuer: x509.Name,
    key: ec.EllipticCurvePrivateKey,
    signer: ec.EllipticCurvePrivateKey,
    subject: x509.Name | None = None,
) -> x509.Certificate:
    now, day = datetime.datetime.now(datetime.UTC), datetime.timedelta(days=1)
    serial = x509.random_serial_number()
    own_subject = issuer if subject is None else subject
    builder = x509.CertificateBuilder(
        issuer, own_subject, key.public_key(), serial, now - day, now + day
    )
    constraints = x509.BasicConstraints(ca=subject is None, path_length=None)
    return builder.add_extension(constraints, critical=True).sign(signer, hashes.SHA256())


def _present_to_listener(case: Case, files: ChainFiles, *, refused: bool) -> tuple[float, float]:
    """Connect with this client certificate. Return wall time and server CPU time in ms."""
    context = case.server.mutual.context()
    assert context is not None
    context.load_cert_chain(files.chain, files.key)
    cpu_before, begin = cpu_s(case.server), time.perf_counter()
    with Raw(dial(case.server.mutual), context) as raw:
        try:
            raw.handshake()
            raw.exchange_hello(case.server.mutual.cluster)
            was_refused = False
        except (Ended, ConnectionError):
            was_refused = True
    wall = time.perf_counter() - begin
    if was_refused != refused:
        case.checks.check(f"{files.chain.name} refused: {was_refused}", met=False)
    return wall * 1e3, (cpu_s(case.server) - cpu_before) * 1e3


def _dial(
    case: Case, name: str, files: ChainFiles, expected: type[zt.Error], cpu_ms_max: float
) -> None:
    """Dial a listener that presents this chain, and check our dialer's error and CPU time."""
    with _listening(files) as address:
        trust, cpu = zt.TLSConfig(trust=(case.tls.trust or "",)), []
        for _ in range(TRIES):
            begin = time.thread_time()
            error = trio.run(dial_error, trust, address)
            cpu.append((time.thread_time() - begin) * 1e3)
    is_expected = issubclass(error, expected)
    case.checks.check(f"{name}: dialer raises {error.__name__}", is_expected)
    case.checks.at_most(f"{name}: dialer", statistics.median(cpu), cpu_ms_max, "CPU-ms")


@contextlib.contextmanager
def _listening(files: ChainFiles) -> Iterator[str]:
    """Yield the address of a TLS server that presents this chain and then hangs up."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(files.chain, files.key)
    context.set_alpn_protocols([ALPN])
    with socket.create_server((HOST, 0)) as listener:
        thread = threading.Thread(target=_handshake_with_all, args=(listener, context))
        thread.start()
        try:
            yield f"{HOST}:{listener.getsockname()[1]}"
        finally:
            listener.shutdown(socket.SHUT_RDWR)
            thread.join()


def _handshake_with_all(listener: socket.socket, context: ssl.SSLContext) -> None:
    while True:
        try:
            sock, _ = listener.accept()
        except OSError:
            return
        with sock, contextlib.suppress(OSError), context.wrap_socket(sock, server_side=True) as tls:
            tls.recv(1)
