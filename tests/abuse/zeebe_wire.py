"""A small encoder of Zeebe's messaging protocol, independent of the library's own.

Clause W-70 of the wire protocol's specification describes the format.
"""

from __future__ import annotations

import struct

from tests.abuse.raw import Raw, Target, connected

VERSION = 2
REQUEST, REPLY = 1, 2
OK = 0
HANDSHAKE_BYTES = 6
ADDRESS = struct.pack(">h", 8) + b"attacker" + struct.pack(">i", 1)
"""The dialer's own host and port, which it sends once before its first request."""


def handshake(cluster: str) -> bytes:
    """Encode the handshake: Java's `String.hashCode` of the cluster name, and the version."""
    hashed = 0
    for unit in cluster.encode("utf-16-be")[1::2]:  # correct only for ASCII names
        hashed = (31 * hashed + unit) & 0xFFFF_FFFF
    return struct.pack(">Ih", hashed, VERSION)


def request(number: int, subject: str, payload: bytes = b"") -> bytes:
    """Encode a request. Its number and payload length must be below 128, to fit one byte each."""
    head = bytes((REQUEST, number, len(payload)))
    return head + payload + struct.pack(">h", len(subject)) + subject.encode()


def reply(number: int, payload: bytes) -> bytes:
    """Encode a successful reply. Its number and payload length must each fit in 7 bits."""
    return bytes((REPLY, number, len(payload))) + payload + bytes([OK])


def after_handshake(target: Target) -> Raw:
    """Open a connection and complete Zeebe's handshake, so that requests can follow."""
    raw = connected(target, alpn=())
    raw.send(handshake(target.cluster))
    answer = b""
    while len(answer) < HANDSHAKE_BYTES:
        answer += raw.read_plain()
    assert answer == handshake(target.cluster)
    raw.send(ADDRESS)
    return raw
