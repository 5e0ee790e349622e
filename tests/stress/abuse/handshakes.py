"""Attacks on the handshake: slow, unfinished or foreign ones, and floods of them."""

from __future__ import annotations

import contextlib
import socket
import ssl
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

import trio

import ztransport as zt
from tests.abuse import wire
from tests.abuse.raw import ALPN, READ_BYTES, Ended, Raw, Target, connected, dial
from tests.stress.abuse.cases import Case
from tests.stress.abuse.connections import HANDSHAKE_S_MAX, SILENT, SILENT_PER_SOURCE
from tests.stress.abuse.server import CLUSTER
from tests.stress.abuse.socket_group import SocketGroup, source
from ztransport_bench.host import environment

HELD_KIB_MAX = 32
DRIP_MEASURED_AT_S = 4
WITHOUT_HELLO = 300
HELLO_S_MAX = 2.5
FLOOD_S = 30.0
FLOODERS = 4
ESTABLISHED_CALLERS = 16
RATE_SHARE_MIN = 0.5
ANSWER_MS_MAX = 50.0
MISMATCH_S_MAX = 1.0
REFUSALS = 50
NOT_TLS_ALERT = bytes((21, 3, 3, 0, 2, 2, 10))
FOREIGN_PROTOCOLS = {
    "HTTP": b"GET / HTTP/1.1\r\nHost: x\r\n\r\n",
    "SSH": b"SSH-2.0-OpenSSH_9.2\r\n",
    "0xff": bytes([0xFF]) * 64,
    "ZT/1 in plaintext": wire.PREFACE + wire.hello(CLUSTER),
}


def client_hello(target: Target) -> bytes:
    """Return a ClientHello record from Python's `ssl`."""
    return _flight(target.context())


def _flight(context: ssl.SSLContext | None) -> bytes:
    with Raw(socket.socket(), context) as raw:
        return raw.flight()


def slow_client_hello(case: Case) -> None:
    """Sockets that send their ClientHello at one byte a second time out, and hold little memory."""
    drip_bytes(case, case.tls, client_hello(case.tls))


def drip_bytes(case: Case, target: Target, data: bytes) -> None:
    """Send ``data`` at one byte a second on many sockets, and check that the server closes them."""
    sockets, held = SocketGroup(), [0.0]
    for number in range(SILENT):
        sockets.add(dial(target, source(number // SILENT_PER_SOURCE)))

    def drip(second: int) -> None:
        for sock in sockets.sockets():
            with contextlib.suppress(ConnectionError):  # the server may have closed this socket
                sock.send(data[second - 1 : second])
        if second == DRIP_MEASURED_AT_S:
            rise = environment.resident_bytes(case.server.pid) - case.resident_cold
            held[0] = rise / 1024 / SILENT

    sockets.wait(HANDSHAKE_S_MAX * 2, drip)
    case.checks.exactly("gone", len(sockets.ages_s), SILENT)
    case.checks.at_most("last after", max(sockets.ages_s, default=0), HANDSHAKE_S_MAX, "s")
    case.checks.at_most("held", held[0], HELD_KIB_MAX, "KiB/socket")
    case.checks.counted(case.closed(), handshake_timeout=SILENT)
    sockets.close()


def missing_hello(case: Case) -> None:
    """Connections that finish TLS but never send HELLO are closed at the HELLO timeout."""
    withhold_hello(case, lambda: connected(case.tls))


def withhold_hello(case: Case, connect: Callable[[], Raw]) -> None:
    """Open connections that stall before the protocol handshake, and check that they are closed."""
    sockets = SocketGroup()
    for _ in range(WITHOUT_HELLO):
        sockets.add(connect().sock)
    sockets.wait(HELLO_S_MAX * 2)
    case.checks.exactly("gone", len(sockets.ages_s), WITHOUT_HELLO)
    case.checks.at_most("last after", max(sockets.ages_s, default=0), HELLO_S_MAX, "s")
    case.checks.counted(case.closed(), handshake_timeout=WITHOUT_HELLO)
    sockets.close()


def handshake_flood(case: Case) -> None:
    """An established client keeps half its call rate during a flood of full TLS handshakes."""
    quiet = case.quiet["calls"] / case.quiet["seconds"]
    case.control.take_window()
    floods = [case.stage.flood(case.tls, FLOOD_S) for _ in range(FLOODERS)]
    done = [flood.answer() for flood in floods]
    during = case.control.take_window()
    kept = during["calls"] / during["seconds"] / quiet
    completed = sum(one["completed"] for one in done) / FLOOD_S
    case.checks.check(f"keeps {kept:.0%} of {quiet:,.0f} calls/s", kept >= RATE_SHARE_MIN)
    case.checks.note(f"alongside {completed:,.0f} handshakes/s")
    case.checks.exactly("refused", sum(one["refused"] for one in done), 0)
    case.checks.at_most("p99 in the flood", during["p99_ms"], case.p99_limit_ms, "ms")


def foreign_protocols(case: Case) -> None:
    """HTTP, SSH, garbage, plaintext ZT/1 and TLS 1.2 are refused at once with one alert."""
    send_foreign_protocols(case, case.tls)
    case.checks.counted(case.closed(), not_tls=len(FOREIGN_PROTOCOLS), bad_version=1)


def send_foreign_protocols(case: Case, target: Target) -> None:
    """Send other protocols than TLS 1.3 to a TLS listener, and check its alerts."""
    waits = []
    for name, data in FOREIGN_PROTOCOLS.items():
        begin = time.perf_counter()
        with Raw(dial(target), None) as raw:
            raw.send(data)
            reply = raw.sock.recv(READ_BYTES)
            waits.append((time.perf_counter() - begin) * 1e3)
            case.checks.check(f"{name}: one alert", reply == NOT_TLS_ALERT and not _more(raw))
    old = target.context()
    assert old is not None
    old.maximum_version = ssl.TLSVersion.TLSv1_2
    refusal, wait = refusal_of(target, old)
    case.checks.check(f"TLS 1.2: {refusal}", "protocol version" in refusal)
    case.checks.at_most("slowest", max([*waits, wait]), ANSWER_MS_MAX, "ms")


def _more(raw: Raw) -> bytes:
    try:
        return raw.sock.recv(READ_BYTES)
    except ConnectionError:
        return b""


def refusal_of(target: Target, context: ssl.SSLContext | None) -> tuple[str, float]:
    """Attempt a TLS handshake. Return the server's alert, and the milliseconds until it came."""
    begin = time.perf_counter()
    with Raw(dial(target), context) as raw:
        try:
            raw.handshake()
        except Ended as ended:
            return str(ended), (time.perf_counter() - begin) * 1e3
    return "accepted", 0.0


def tls_plaintext_mismatch(case: Case) -> None:
    """Dialling a plaintext port with TLS, or the reverse, raises a typed error within a second."""
    trust = zt.TLSConfig(trust=(case.tls.trust or "",))
    for tls, target, expected in (
        (trust, case.plain, zt.PlaintextPeer),
        (None, case.tls, zt.TLSPeer),
    ):
        begin = time.monotonic()
        found = trio.run(dial_error, tls, target.address)
        case.checks.exactly("raises", found.__name__, expected.__name__)
        case.checks.at_most("after", time.monotonic() - begin, MISMATCH_S_MAX, "s")
    case.checks.counted(case.closed(), tls_peer=1, not_tls=1)


async def dial_error(tls: Any, address: str, protocol: Any = "zt/1") -> type[BaseException]:
    """Dial with a new node, and return the type of its error, or `NoneType` if it connects."""
    async with zt.open_node(None, cluster=CLUSTER, node_id="mismatched", tls=tls) as node:
        try:
            await node.connect(address, protocol=protocol)
        except zt.Error as error:
            return type(error)
    return type(None)  # type: ignore[return-value]


def wrong_alpn(case: Case) -> None:
    """A ClientHello without ALPN, or with another protocol's, is always refused."""
    for name, alpn in (("no ALPN", ()), ("h2", ("h2",))):
        found = [refusal_of(case.tls, case.tls.context(alpn))[0] for _ in range(REFUSALS)]
        refused = sum("no application protocol" in one for one in found)
        case.checks.exactly(f"{name} refused", refused, REFUSALS)
    case.checks.counted(case.closed(), alpn_refused=2 * REFUSALS)


def split_client_hello(case: Case) -> None:
    """The handshake succeeds wherever the ClientHello is split into segments or records."""
    opening = wire.PREFACE + wire.hello(case.tls.cluster) + wire.subject(1, "echo")
    request = wire.request(1, wire.request_id(1, 0), b"same")

    def gets_reply(raw: Raw) -> bool:
        return raw.expect(wire.REPLY).body == b"same"

    split_client_hellos(case, case.tls, Opening((ALPN,), opening + request, gets_reply))


@dataclass(frozen=True, slots=True)
class Opening:
    """A client's protocol handshake and first request, as one write, and a check of the reply."""

    alpn: tuple[str, ...]
    data: bytes
    gets_reply: Callable[[Raw], bool]


def split_client_hellos(case: Case, target: Target, opening: Opening) -> None:
    """Split ClientHellos at every byte and into one-byte records; each must be served."""
    failed, done = 0, 0
    # The default has a key share of X25519, which early releases of Python 3.11 cannot select.
    for groups in ("prime256v1", None):
        context = target.context(opening.alpn)
        assert context is not None
        if groups is not None:
            context.set_ecdh_curve(groups)
        for cut in range(1, len(_flight(context))):
            done += 1
            failed += not _same_outcome(target, context, opening, partial(_in_two, cut))
    context = target.context(opening.alpn)
    for pieces in (_in_tiny_records, _byte_by_byte):
        done += 1
        failed += not _same_outcome(target, context, opening, pieces)
    case.checks.exactly(f"of {done} different", failed, 0)


def _in_two(cut: int, hello: bytes) -> list[bytes]:
    return [hello[:cut], hello[cut:]]


def _byte_by_byte(hello: bytes) -> list[bytes]:
    return [bytes([byte]) for byte in hello]


def _in_tiny_records(hello: bytes) -> list[bytes]:
    head, body = hello[:3], hello[5:]
    return [b"".join(head + bytes((0, 1, byte)) for byte in body)]


def _same_outcome(
    target: Target,
    context: ssl.SSLContext | None,
    opening: Opening,
    pieces: Callable[[bytes], list[bytes]],
) -> bool:
    """Return whether a request is answered although the ClientHello was sent in pieces.

    The request is sent together with the client's TLS `Finished` message.
    """
    with Raw(dial(target), context) as raw:
        try:
            for piece in pieces(raw.flight()):
                raw.sock.sendall(piece)
            last = raw.finish_handshake()
            raw.sock.sendall(last + raw.seal(opening.data))
            has_replied = opening.gets_reply(raw)
            raw.close_gracefully()
            raw.end()
        except Ended:
            return False
    return has_replied
