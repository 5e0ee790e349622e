"""The socket and handshake attacks again, against listeners that also accept Zeebe's protocol."""

from __future__ import annotations

import socket
import time
from functools import partial

import trio

import ztransport as zt
from tests.abuse import wire, zeebe_wire
from tests.abuse.raw import Ended, Raw, Target, connected, dial
from tests.stress.abuse.cases import Case
from tests.stress.abuse.connections import hold_silent_sockets
from tests.stress.abuse.frames import truncate_everywhere, truncate_tls
from tests.stress.abuse.handshakes import (
    FOREIGN_PROTOCOLS,
    MISMATCH_S_MAX,
    REFUSALS,
    WITHOUT_HELLO,
    Opening,
    client_hello,
    dial_error,
    drip_bytes,
    refusal_of,
    send_foreign_protocols,
    split_client_hellos,
    withhold_hello,
)
from tests.stress.abuse.server import CLUSTER

PAYLOAD = b"same"
HANDSHAKE = zeebe_wire.handshake(CLUSTER)
OPENING = HANDSHAKE + zeebe_wire.ADDRESS + zeebe_wire.request(1, "echo", PAYLOAD)


def zeebe_silent_sockets(case: Case) -> None:
    """Silent sockets are closed at the handshake timeout, with and without TLS."""
    hold_silent_sockets(case, [case.zeebe, case.zeebe_plain])


def zeebe_slow_handshake(case: Case) -> None:
    """A ClientHello or a plaintext Zeebe handshake sent at one byte a second times out."""
    drip_bytes(case, case.zeebe, client_hello(case.zeebe))
    drip_bytes(case, case.zeebe_plain, HANDSHAKE)


def zeebe_missing_handshake(case: Case) -> None:
    """TLS connections that send no Zeebe handshake, or half of one, time out."""
    halves = iter(range(WITHOUT_HELLO))

    def connect() -> Raw:
        raw = connected(case.zeebe, alpn=())
        if next(halves) % 2:
            raw.send(HANDSHAKE[:3])
        return raw

    withhold_hello(case, connect)


def zeebe_foreign_protocols(case: Case) -> None:
    """Foreign protocols get a TLS alert, or on the plaintext listener just a closed connection."""
    send_foreign_protocols(case, case.zeebe)
    foreign = {
        name: data for name, data in FOREIGN_PROTOCOLS.items() if not data.startswith(wire.PREFACE)
    }
    foreign["another cluster"] = zeebe_wire.handshake("another")
    for name, data in foreign.items():
        with Raw(dial(case.zeebe_plain), None) as raw:
            raw.send(data)
            case.checks.note(f"{name} in plaintext: {raw.end()}")
    closed = case.closed()
    case.checks.counted(
        closed, not_tls=len(FOREIGN_PROTOCOLS), bad_version=1, bad_preface=len(foreign)
    )


def zeebe_tls_plaintext_mismatch(case: Case) -> None:
    """A Zeebe dialer that disagrees with the listener about TLS promptly raises a typed error."""
    trust = zt.TLSConfig(trust=(case.tls.trust or "",))
    for tls, target, expected in (
        (trust, case.zeebe_plain, zt.PlaintextPeer),
        (None, case.zeebe, zt.TLSPeer),
    ):
        begin = time.monotonic()
        found = trio.run(dial_error, tls, target.address, "zeebe")
        case.checks.exactly("raises", found.__name__, expected.__name__)
        case.checks.at_most("after", time.monotonic() - begin, MISMATCH_S_MAX, "s")


def zeebe_wrong_alpn(case: Case) -> None:
    """Over TLS, ZT/1 is served only with its ALPN id, Zeebe only without ALPN, and h2 never."""
    found = [refusal_of(case.zeebe, case.zeebe.context(("h2",)))[0] for _ in range(REFUSALS)]
    refused = sum("no application protocol" in one for one in found)
    case.checks.exactly("h2 refused", refused, REFUSALS)
    native = wire.PREFACE + wire.hello(CLUSTER)
    for name, alpn, data in (("ZT/1 without ALPN", (), native), ("Zeebe as zt/1", None, OPENING)):
        served = sum(_is_served(case.zeebe, alpn, data) for _ in range(REFUSALS))
        case.checks.exactly(f"{name} served", served, 0)


def _is_served(target: Target, alpn: tuple[str, ...] | None, data: bytes) -> bool:
    """Send ``data``, and return whether the listener completes either protocol's handshake."""
    with connected(target) if alpn is None else connected(target, alpn=alpn) as raw:
        raw.send(data)
        received = b""
        try:
            while True:
                received += raw.read_plain()
        except Ended:
            return HANDSHAKE in received or any(
                frame.kind == wire.HELLO for frame in wire.Decoder().take(received)
            )


def _gets_reply(raw: Raw) -> bool:
    """Read until the echo reply, and return whether the listener's handshake preceded it."""
    expected, received = zeebe_wire.reply(1, PAYLOAD), b""
    while not received.endswith(expected):
        received += raw.read_plain()
    return received.startswith(HANDSHAKE)


def zeebe_split_handshake(case: Case) -> None:
    """A request is served wherever the ClientHello or the Zeebe handshake is split."""
    split_client_hellos(case, case.zeebe, Opening((), OPENING, _gets_reply))
    failed = 0
    for cut in range(1, len(OPENING)):
        with connected(case.zeebe_plain) as raw:
            raw.sock.sendall(OPENING[:cut])
            raw.sock.sendall(OPENING[cut:])
            failed += not _gets_reply(raw)
            raw.sock.shutdown(socket.SHUT_WR)
            raw.end()
    case.checks.exactly(f"of {len(OPENING) - 1} handshakes different", failed, 0)


def zeebe_truncation(case: Case) -> None:
    """A FIN counts as a graceful close only in plaintext, and only between two Zeebe requests."""
    requests = [zeebe_wire.request(number, "tally", b"cut") for number in (1, 2, 3)]
    cuts = truncate_tls(case, partial(zeebe_wire.after_handshake, case.zeebe), requests)
    plain_cuts = truncate_everywhere(
        case, partial(zeebe_wire.after_handshake, case.zeebe_plain), requests
    )
    closed = case.closed()
    between = len(requests) + 1
    case.checks.exactly(f"of {plain_cuts} plain cuts clean", closed["closed_in_order"], between)
    case.checks.counted(closed, connection_lost=cuts + plain_cuts - between)
