"""A TLS ServerHello, built byte by byte."""

from __future__ import annotations

import struct


def hello(
    suite: int = 0x1301, group: int = 0x001D, version: int = 0x0304, more: bytes = b""
) -> bytes:
    """A ServerHello record of RFC 8446 section 4.1.3."""
    extensions = struct.pack(">HHH", 43, 2, version) + struct.pack(">HHHH", 51, 4, group, 0)
    extensions += more
    body = b"\x03\x03" + bytes(32) + b"\x00" + struct.pack(">HBH", suite, 0, len(extensions))
    message = b"\x02" + (len(body) + len(extensions)).to_bytes(3, "big") + body + extensions
    return b"\x16\x03\x03" + struct.pack(">H", len(message)) + message
