"""Raw HTTP/2 frames, for test clients that misbehave as no gRPC library would."""

from __future__ import annotations

import struct

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"

DATA, HEADERS, PRIORITY, RST_STREAM, SETTINGS, _, PING, GOAWAY, WINDOW_UPDATE, CONTINUATION = range(
    10
)

END_STREAM, ACK, END_HEADERS = 1, 1, 4


def frame(kind: int, flags: int, stream: int, payload: bytes = b"") -> bytes:
    return (
        len(payload).to_bytes(3, "big") + bytes([kind, flags]) + struct.pack(">I", stream) + payload
    )


def text(value: bytes) -> bytes:
    """Encode an HPACK string, whose length has a 7-bit prefix (RFC 7541 section 5.1)."""
    if len(value) < 127:
        return bytes([len(value)]) + value
    rest = len(value) - 127
    return bytes([127, rest & 127 | 128, rest >> 7]) + value


def literal(name: bytes, value: bytes, *, keep: bool = False) -> bytes:
    """Encode a literal header; ``keep`` adds it to the dynamic table (RFC 7541 section 6.2)."""
    return bytes([0x40 if keep else 0]) + text(name) + text(value)


CALL = b"\x83\x86" + b"".join(
    literal(name, value)
    for name, value in [
        (b":path", b"/shop.Orders/Wait"),
        (b":authority", b"x"),
        (b"content-type", b"application/grpc"),
        (b"te", b"trailers"),
    ]
)
"""The header block of a gRPC call. The first two bytes are HPACK's POST and http."""

MESSAGE = bytes(5)
