"""Attacks inside TLS: floods of key updates, and records that TLS 1.3 forbids."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable

from tests.abuse import wire
from tests.abuse.raw import Raw, Target, dial
from tests.abuse.records import (
    ALERT,
    APPLICATION_DATA,
    CHANGE_CIPHER_SPEC,
    HANDSHAKE,
    HEARTBEAT,
    Sealer,
    count_key_updates,
    established,
    message,
    unencrypted,
)
from tests.stress.abuse.cases import Case
from tests.stress.abuse.connections import HANDSHAKE_S_MAX
from tests.stress.abuse.handshakes import client_hello
from tests.stress.abuse.server import CLUSTER
from tests.stress.abuse.stage import cpu_s

CONSECUTIVE_MAX = 32
FLOODS = 50
FLOOD_UPDATES = 2_000
CPU_S_MAX = 1.0
ENDED_S_MAX = 1.0
CLIENT_HELLO, NEW_SESSION_TICKET, CERTIFICATE, CERTIFICATE_REQUEST = 1, 4, 11, 13
EARLY_DATA = bytes((0, 42, 0, 0))
PING = wire.frame(wire.PING, bytes(8))


def _after_hello(target: Target) -> tuple[Raw, Sealer]:
    raw, sealer = established(target)
    opening = wire.PREFACE + wire.hello(CLUSTER)
    raw.sock.sendall(sealer.seal(APPLICATION_DATA, opening))
    raw.expect(wire.HELLO)
    return raw, sealer


def _until_pong(raw: Raw) -> bytes:
    """Return the ciphertext that the server sends up to its PONG."""
    received = bytearray()
    while True:
        received += raw.receive()
        raw.open_received()
        if raw.pop(wire.PONG):
            return bytes(received)


def key_update_flood(case: Case) -> None:
    """32 consecutive KeyUpdates get at most one reply, a 33rd is fatal, and floods are cheap."""
    for requested in (False, True):
        raw, sealer = _after_hello(case.tls)
        updates = b"".join(sealer.key_update(requested=requested) for _ in range(CONSECUTIVE_MAX))
        raw.sock.sendall(updates + sealer.seal(APPLICATION_DATA, PING))
        replies = count_key_updates(_until_pong(raw))
        what = "with request" if requested else "without"
        case.checks.check(f"{what} {CONSECUTIVE_MAX} pass, {replies} replies", replies <= requested)
        more = (sealer.key_update(requested=requested) for _ in range(CONSECUTIVE_MAX + 1))
        raw.sock.sendall(b"".join(more))
        # The client cannot see why it was disconnected, because rustls has no public call to send
        # an alert. The server's counter of close reasons is checked below instead.
        case.checks.note(f"one more: {raw.end()}")
        raw.sock.close()
    _flood(case)
    case.checks.counted(case.closed(), tls_protocol=FLOODS + 2)


def _flood(case: Case) -> None:
    begin = cpu_s(case.server)
    for number in range(FLOODS):
        raw, sealer = established(case.tls)
        requested = bool(number % 2)
        updates = (sealer.key_update(requested=requested) for _ in range(FLOOD_UPDATES))
        with contextlib.suppress(ConnectionError):  # the server is expected to hang up
            raw.sock.sendall(b"".join(updates))
        raw.end()
        raw.sock.close()
    case.checks.at_most(
        f"{FLOODS} floods of {FLOOD_UPDATES:,}", cpu_s(case.server) - begin, CPU_S_MAX, "CPU-s"
    )


def _sealed(content: int, body: bytes) -> Callable[[Target], Raw]:
    def attack(target: Target) -> Raw:
        raw, sealer = _after_hello(target)
        raw.sock.sendall(sealer.seal(content, body))
        return raw

    return attack


def _unencrypted(*, established_first: bool, data: bytes) -> Callable[[Target], Raw]:
    def attack(target: Target) -> Raw:
        raw = _after_hello(target)[0] if established_first else Raw(dial(target), None)
        raw.sock.sendall(data)
        return raw

    return attack


def _spam_in_handshake(target: Target) -> Raw:
    raw = Raw(dial(target), target.context())
    raw.sock.sendall(raw.flight() + unencrypted(CHANGE_CIPHER_SPEC, b"\1") * 100)
    return raw


def _early_data(target: Target) -> Raw:
    """Send a ClientHello that announces 0-RTT data, followed by such data."""
    record = bytearray(client_hello(target))
    added = len(EARLY_DATA)
    extensions_at = _extensions_at(record)
    lengths = ((3, 2), (6, 3), (extensions_at, 2))  # (offset, size) of each length field
    for at, size in lengths:
        length = int.from_bytes(record[at : at + size], "big") + added
        record[at : at + size] = length.to_bytes(size, "big")
    record[extensions_at + 2 : extensions_at + 2] = EARLY_DATA
    raw = Raw(dial(target), None)
    raw.sock.sendall(bytes(record) + unencrypted(APPLICATION_DATA, bytes(64)) * 2)
    return raw


def _extensions_at(record: bytearray) -> int:
    at = 5 + 4 + 2 + 32
    at += 1 + record[at]
    at += 2 + int.from_bytes(record[at : at + 2], "big")
    return at + 1 + record[at]


ILLEGAL_RECORDS: dict[str, Callable[[Target], Raw]] = {
    "renegotiation": _sealed(HANDSHAKE, message(CLIENT_HELLO, bytes(40))),
    "client's ticket": _sealed(HANDSHAKE, message(NEW_SESSION_TICKET, bytes(40))),
    "late certificate": _sealed(HANDSHAKE, message(CERTIFICATE, bytes(4))),
    "certificate request": _sealed(HANDSHAKE, message(CERTIFICATE_REQUEST, bytes(3))),
    "unknown message": _sealed(HANDSHAKE, message(99, b"")),
    "heartbeat": _sealed(HEARTBEAT, b"\1\0\4ping" + bytes(16)),
    "sealed CCS": _sealed(CHANGE_CIPHER_SPEC, b"\1"),
    "unknown alert": _sealed(ALERT, b"\2\xfd"),
    "unencrypted alert": _unencrypted(established_first=True, data=unencrypted(ALERT, b"\2\x28")),
    "CCS afterwards": _unencrypted(
        established_first=True, data=unencrypted(CHANGE_CIPHER_SPEC, b"\1")
    ),
    "heartbeat first": _unencrypted(
        established_first=False, data=unencrypted(HEARTBEAT, bytes(19))
    ),
    "CCS first": _unencrypted(
        established_first=False, data=unencrypted(CHANGE_CIPHER_SPEC, b"\1") * 100
    ),
    "100 CCS in the handshake": _spam_in_handshake,
}


def illegal_tls_records(case: Case) -> None:
    """Renegotiation, heartbeats, 0-RTT data and other illegal records each end the connection."""
    late = []
    for name, attack in ILLEGAL_RECORDS.items():
        begin = time.monotonic()
        with attack(case.tls) as raw:
            raw.end()
        if time.monotonic() - begin > ENDED_S_MAX:
            late.append(name)
    refused = len(ILLEGAL_RECORDS) - len(late)
    if late:
        case.checks.note(f"late: {', '.join(late)}")
    case.checks.exactly(
        f"of {len(ILLEGAL_RECORDS)} illegal records refused", refused, len(ILLEGAL_RECORDS)
    )
    # The server skips 0-RTT data instead of rejecting it (RFC 8446 section 4.2.10), so this
    # connection only ends at the handshake timeout.
    begin = time.monotonic()
    with _early_data(case.tls) as raw:
        raw.end()
    case.checks.at_most("0-RTT gone after", time.monotonic() - begin, HANDSHAKE_S_MAX, "s")
    closed = case.closed()
    case.checks.check(f"{dict(closed)}", "closed_in_order" not in closed)
    case.checks.exactly("typed", closed.total(), len(ILLEGAL_RECORDS) + 1)
