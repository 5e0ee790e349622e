"""Provokes connection refusals over real sockets, and records the error that each side sees."""

from __future__ import annotations

import contextlib
import datetime
import logging
import socket
import ssl
import struct
import tempfile
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import ztransport as zt
from tests.support.addresses import endpoint
from tests.support.backends import Backend, open_node
from tests.support.version_1 import version_1
from ztransport.certs import Authority, Leaf, create_authority
from ztransport_bench.host.tcp_relay import TcpRelay

LOOPBACK = ["127.0.0.1", "localhost"]
DAY = datetime.timedelta(days=1)
PREFACE = b"ZT/1\r\n\x1a\n"
HELLO, FAULT = 1, 5
HEADER = struct.Struct("<IBBHQ")
SHORT_TIMEOUTS = zt.Limits(handshake_timeout_ms=50, hello_timeout_ms=50)


@dataclass(frozen=True)
class View:
    """How one side saw a refused connection: a node's exception, or another peer's text."""

    error: zt.Error | None = None
    words: str = ""

    def __str__(self) -> str:
        return f"`{type(self.error).__name__}`" if self.error else f'"{self.words}"'


@dataclass(frozen=True)
class Row:
    """One kind of refused connection: the fault, the side that detects it, and each side's error.

    `meet` makes the connection, with the settings or functions in `listening` and `dialling`.
    """

    name: str
    decides: str
    dialer: str
    listener: str
    meet: Callable[[Backend, Row], tuple[View, View]] = field(repr=False)
    listening: Any = field(default=None, repr=False)
    dialling: Any = field(default=None, repr=False)


class Collector(logging.Handler):
    """Collects the exceptions that listeners attach to their log records about refused peers."""

    def __init__(self) -> None:
        super().__init__()
        self.errors: list[zt.Error] = []

    def emit(self, record: logging.LogRecord) -> None:
        if isinstance(error := getattr(record, "error", None), zt.Error):
            self.errors.append(error)


@contextmanager
def refused_peers() -> Iterator[list[zt.Error]]:
    """Yield a list that collects the errors of refused peers for the length of the block."""
    collector, logger = Collector(), logging.getLogger("ztransport")
    logger.addHandler(collector)
    try:
        yield collector.errors
    finally:
        logger.removeHandler(collector)


async def first(backend: Backend, errors: list[zt.Error]) -> zt.Error:
    """Wait until a listener has logged a refused peer, and return the error."""
    while not errors:
        await backend.checkpoint()
    return errors[0]


def two_nodes(backend: Backend, row: Row) -> tuple[View, View]:
    """Let one node dial another. Return the dialer's error and the listener's."""
    saw: list[View] = []

    async def main() -> None:
        listening = {"node_id": "listener", **row.listening}
        dialling = {"node_id": "dialer", **row.dialling}
        with refused_peers() as refused:
            async with (
                open_node(backend, **listening) as server,
                open_node(backend, None, **dialling) as client,
            ):
                try:
                    await client.connect(server.address, pooled=False)
                except zt.Error as error:
                    saw.append(View(error))
                saw.append(View(await first(backend, refused)))

    backend.run(main)
    return saw[0], saw[1]


def behind_paused_relay(backend: Backend, row: Row) -> tuple[View, View]:
    """Let one node dial another through a relay that is paused until the listener times out."""
    saw: dict[str, View] = {}

    async def main() -> None:
        async def dial() -> None:
            try:
                await client.connect(relay.address, pooled=False)
            except zt.Error as error:
                saw["dialer"] = View(error)

        async with (
            open_node(backend, **{"node_id": "listener", **row.listening}) as server,
            open_node(backend, None, **{"node_id": "dialer", **row.dialling}) as client,
        ):
            with refused_peers() as refused, TcpRelay(endpoint(server.address)) as relay:
                relay.pause()
                async with backend.tasks() as tasks:
                    tasks.start(dial)
                    saw["listener"] = View(await first(backend, refused))
                    relay.resume()

    backend.run(main)
    return saw["dialer"], saw["listener"]


def foreign_dialer(backend: Backend, row: Row) -> tuple[View, View]:
    """Let a raw socket or Python's `ssl` dial a node. Return the error that each side saw."""
    saw: dict[str, View] = {}

    async def main() -> None:
        with refused_peers() as refused:
            async with open_node(backend, **{"node_id": "listener", **row.listening}) as server:
                foreign = threading.Thread(
                    target=lambda: saw.update(dialer=row.dialling(server.address))
                )
                foreign.start()
                saw["listener"] = View(await first(backend, refused))
                while foreign.is_alive():
                    await backend.checkpoint()

    backend.run(main)
    return saw["dialer"], saw["listener"]


def foreign_listener(backend: Backend, row: Row) -> tuple[View, View]:
    """Let a node dial a raw socket or Python's `ssl`. Return the error that each side saw."""
    saw: dict[str, View] = {}

    async def main() -> None:
        with socket.create_server(("127.0.0.1", 0)) as listener:
            address = f"127.0.0.1:{listener.getsockname()[1]}"
            foreign = threading.Thread(target=lambda: saw.update(listener=row.listening(listener)))
            foreign.start()
            async with open_node(backend, None, **{"node_id": "dialer", **row.dialling}) as client:
                try:
                    await client.connect(address, pooled=False)
                except zt.Error as error:
                    saw["dialer"] = View(error)
            foreign.join()

    backend.run(main)
    return saw["dialer"], saw["listener"]


def read_fault(connection: socket.socket) -> View:
    """Read a plaintext connection to its end, and report the ZT/1 fault in it, if any."""
    data = b""
    with contextlib.suppress(OSError):
        while chunk := connection.recv(4096):
            data += chunk
    return View(words=fault_in(data))


def fault_in(data: bytes) -> str:
    """Return "fault CODE" for the first FAULT frame in a ZT/1 byte stream, or say there is none."""
    at = len(PREFACE) if data.startswith(PREFACE) else 0
    while len(data) >= at + HEADER.size:
        length, kind, *_ = HEADER.unpack_from(data, at)
        if kind == FAULT:
            return f"fault {int.from_bytes(data[at + 16 : at + 18], 'little')}"
        at += HEADER.size + length
    return "closed without an error"


def over_tls(connection: socket.socket, context: ssl.SSLContext, **side: Any) -> View:
    """Do a TLS handshake and one read, and report the alert or fault that ended them."""
    try:
        with context.wrap_socket(connection, **side) as secure:
            return read_tls_fault(secure)
    except ssl.SSLError as error:
        return View(words=alert_text(error))
    except OSError:
        return View(words="closed without an error")


def read_tls_fault(secure: ssl.SSLSocket) -> View:
    try:
        data = secure.recv(4096)
    except ssl.SSLError as error:
        return View(words=alert_text(error))
    return View(words=fault_in(data))


def alert_text(error: ssl.SSLError) -> str:
    """Reduce an OpenSSL error to its reason, such as `alert certificate expired`."""
    words = str(error).rpartition("] ")[2].partition(" (_ssl")[0].lower()
    if "eof" in words:
        return "closed without an error"
    return words[words.find("alert") :] if "alert" in words else words


def context_of(leaf: Leaf | None, *, server: bool, alpn: str | None = "zt/1") -> ssl.SSLContext:
    """Return an `ssl` context that presents ``leaf`` and does not verify its peer."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if server else ssl.PROTOCOL_TLS_CLIENT)
    if not server:
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
    if alpn is not None:
        context.set_alpn_protocols([alpn])
    if leaf is not None:
        with tempfile.TemporaryDirectory() as folder:
            context.load_cert_chain(*leaf.write(Path(folder), "foreign"))
    return context


def dialer(context: ssl.SSLContext) -> Callable[[str], View]:
    """Return a function that dials an address with this `ssl` context, and reports the error."""

    def dial(address: str) -> View:
        return over_tls(dialled(address), context, server_hostname="127.0.0.1")

    return dial


def listener(context: ssl.SSLContext) -> Callable[[socket.socket], View]:
    """Return a function that accepts a connection with this `ssl` context and reports its error."""

    def listen(accepting: socket.socket) -> View:
        return over_tls(accepting.accept()[0], context, server_side=True)

    return listen


def dialled(address: str) -> socket.socket:
    return socket.create_connection(endpoint(address))


def sends(words: bytes) -> Callable[[str], View]:
    """Return a function that dials, sends these bytes in plaintext and reads to the end."""

    def dial(address: str) -> View:
        with dialled(address) as connection:
            connection.sendall(words)
            return read_fault(connection)

    return dial


def silent(accepting: socket.socket) -> View:
    """Accept one connection, send nothing, and read to the end."""
    with accepting.accept()[0] as connection:
        return read_fault(connection)


def replies_with(words: bytes) -> Callable[[socket.socket], View]:
    """Return a function that accepts, sends these bytes in plaintext and reads to the end."""

    def listen(accepting: socket.socket) -> View:
        with accepting.accept()[0] as connection:
            connection.sendall(words)
            return read_fault(connection)

    return listen


def hello(version: int) -> bytes:
    """Encode a HELLO that offers only this protocol version."""
    fields = [(1, struct.pack("<HH", version, version)), (2, b"tests"), (3, b"foreign")]
    body = b"".join(struct.pack("<HH", tag, len(value)) + value for tag, value in fields)
    return HEADER.pack(len(body), HELLO, 0, 0, 0) + body


class Certificates:
    """A CA with a valid leaf certificate, and one leaf for each kind of defect."""

    def __init__(self, folder: Path) -> None:
        now = datetime.datetime.now(datetime.UTC)
        self.authority: Authority = create_authority("refusals")
        self.folder = folder
        issue = self.authority.issue
        self.good = issue(LOOPBACK)
        self.other = create_authority("another").issue(LOOPBACK)
        self.expired = issue(LOOPBACK, not_before=now - 2 * DAY, not_after=now - DAY)
        self.early = issue(LOOPBACK, not_before=now + DAY, not_after=now + 2 * DAY)
        self.misnamed = issue(["elsewhere.example"])
        self.revoked = issue(LOOPBACK)
        self.for_dialling = issue(LOOPBACK, usages=["client"])
        self.for_listening = issue(LOOPBACK, usages=["server"])
        self.crl = folder / "ca.crl"
        self.crl.write_bytes(self.authority.revoke([self.revoked]))

    def config(self, leaf: Leaf | None = None, **choices: Any) -> zt.TLSConfig:
        """Return TLS settings that present ``leaf``, or a valid one, and trust only the test CA."""
        own = leaf or self.good
        chosen: dict[str, Any] = {"trust": (self.authority.certificate_pem,), **choices}
        return zt.TLSConfig(certificate_chain=own.chain_pem, private_key=own.key_pem, **chosen)

    def required(self, **choices: Any) -> zt.TLSConfig:
        """Return the TLS settings of a listener that requires a client certificate."""
        return self.config(client_auth="required", **choices)

    def anonymous(self) -> zt.TLSConfig:
        """Return the TLS settings of a dialer without a certificate."""
        return zt.TLSConfig(trust=(self.authority.certificate_pem,))

    def version_1(self) -> zt.TLSConfig:
        """Return the TLS settings of a node with an X.509 version 1 certificate."""
        _, authority_key = self.authority.write(self.folder)
        return zt.TLSConfig(
            certificate_chain=version_1(self.good.chain_pem, authority_key.read_bytes()),
            private_key=self.good.key_pem,
            trust=(self.authority.certificate_pem,),
            profile="zeebe",
        )
