"""Parses the negotiated TLS parameters from a captured ServerHello.

In TLS 1.3 the ServerHello is the last unencrypted message (RFC 8446 section 4.1.3), and names the
version, suite and group. So a capture can verify these even between programs that do not report
them.
"""

from __future__ import annotations

from collections.abc import Iterator

from ztransport_bench.host import tls_settings

__all__ = ["is_resumed", "server_hello"]

HANDSHAKE_RECORD, SERVER_HELLO = 22, 2
RECORD_HEADER_BYTES, MESSAGE_HEADER_BYTES = 5, 4
RANDOM_END = MESSAGE_HEADER_BYTES + 2 + 32
PRE_SHARED_KEY, SUPPORTED_VERSIONS, KEY_SHARE = 41, 43, 51
VERSIONS = {0x0304: tls_settings.VERSION}
SUITES = {
    0x1301: tls_settings.CIPHER_SUITE,
    0x1302: "TLS_AES_256_GCM_SHA384",
    0x1303: "TLS_CHACHA20_POLY1305_SHA256",
}
GROUPS = {0x001D: tls_settings.GROUP, 0x0017: "secp256r1", 0x11EC: "X25519MLKEM768"}


def server_hello(captured: bytes) -> dict[str, str] | None:
    """Parse version, suite and group from a server's first bytes; None if incomplete.

    Raises ValueError if they do not begin with a ServerHello.
    """
    message = _message(captured)
    return _negotiated(message) if message is not None else None


def is_resumed(captured: bytes) -> bool:
    """Whether the ServerHello resumes a session, which its pre_shared_key extension shows."""
    message = _message(captured)
    return message is not None and PRE_SHARED_KEY in _read(message)[1]


def _message(captured: bytes) -> bytes | None:
    if len(captured) < RECORD_HEADER_BYTES:
        return None
    message = captured[RECORD_HEADER_BYTES:]
    length = int.from_bytes(captured[3:5], "big")
    if captured[0] != HANDSHAKE_RECORD or (message and message[0] != SERVER_HELLO):
        raise ValueError(f"it begins with {captured[:6].hex(' ')}, which is no ServerHello")
    return message[:length] if len(message) >= length else None


def _read(message: bytes) -> tuple[int, dict[int, bytes]]:
    """Return the cipher suite's offset in a ServerHello, and its extensions by type."""
    suite_at = RANDOM_END + 1 + message[RANDOM_END]
    return suite_at, dict(_extensions(message[suite_at + 5 :]))


def _negotiated(message: bytes) -> dict[str, str]:
    suite_at, extensions = _read(message)
    return {
        "version": _name(VERSIONS, extensions.get(SUPPORTED_VERSIONS, message[4:6])),
        "cipher_suite": _name(SUITES, message[suite_at : suite_at + 2]),
        "group": _name(GROUPS, extensions.get(KEY_SHARE, b"")[:2]),
    }


def _extensions(rest: bytes) -> Iterator[tuple[int, bytes]]:
    while len(rest) >= MESSAGE_HEADER_BYTES:
        end = MESSAGE_HEADER_BYTES + int.from_bytes(rest[2:4], "big")
        yield int.from_bytes(rest[:2], "big"), rest[MESSAGE_HEADER_BYTES:end]
        rest = rest[end:]


def _name(names: dict[int, str], code: bytes) -> str:
    number = int.from_bytes(code, "big")
    return names.get(number, f"0x{number:04x}")
