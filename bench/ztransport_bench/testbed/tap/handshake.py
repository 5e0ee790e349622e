"""Parses the negotiated TLS parameters from a captured ServerHello.

In TLS 1.3 the ServerHello is the last unencrypted message (RFC 8446 section 4.1.3), and names the
version, suite and group. So a capture can verify these even between programs that do not report
them.
"""

from __future__ import annotations

from collections.abc import Iterator

from ztransport_bench.host import tls_settings

__all__ = ["is_resumed", "server_hello"]

HANDSHAKE_RECORD = 22
SERVER_HELLO = 2
RECORD_HEADER_BYTES = 5
MESSAGE_HEADER_BYTES = 4
RANDOM_END = MESSAGE_HEADER_BYTES + 2 + 32
"""A ServerHello begins with its header, two bytes of legacy version and 32 random bytes."""

# The types of extensions.
PRE_SHARED_KEY = 41
SUPPORTED_VERSIONS = 43
KEY_SHARE = 51

VERSIONS = {0x0304: tls_settings.VERSION}
SUITES = {
    0x1301: tls_settings.CIPHER_SUITE,
    0x1302: "TLS_AES_256_GCM_SHA384",
    0x1303: "TLS_CHACHA20_POLY1305_SHA256",
}
GROUPS = {0x001D: tls_settings.GROUP, 0x0017: tls_settings.FALLBACK_GROUP, 0x11EC: "X25519MLKEM768"}


def server_hello(captured: bytes) -> dict[str, str] | None:
    """Parse version, suite and group from a server's first bytes; None if incomplete.

    Raises ValueError if they do not begin with a ServerHello.
    """
    message = _first_message(captured)
    return _negotiated_parameters(message) if message is not None else None


def is_resumed(captured: bytes) -> bool:
    """Whether the ServerHello resumes a session, which its pre_shared_key extension shows."""
    message = _first_message(captured)
    if message is None:
        return False
    _, extensions = _split_hello(message)
    return PRE_SHARED_KEY in extensions


def _first_message(captured: bytes) -> bytes | None:
    """Return the body of the first record, which must be a ServerHello; None if incomplete."""
    if len(captured) < RECORD_HEADER_BYTES:
        return None
    message = captured[RECORD_HEADER_BYTES:]
    length = int.from_bytes(captured[3:5], "big")
    if captured[0] != HANDSHAKE_RECORD or (message and message[0] != SERVER_HELLO):
        raise ValueError(f"it begins with {captured[:6].hex(' ')}, which is no ServerHello")
    return message[:length] if len(message) >= length else None


def _split_hello(message: bytes) -> tuple[bytes, dict[int, bytes]]:
    """Return the code of a ServerHello's cipher suite, and its extensions by type."""
    session_id_bytes = message[RANDOM_END]
    suite_at = RANDOM_END + 1 + session_id_bytes
    # The suite has two bytes, the compression method one, and the length of the extensions two.
    extensions_at = suite_at + 5
    return message[suite_at : suite_at + 2], dict(_extensions(message[extensions_at:]))


def _negotiated_parameters(message: bytes) -> dict[str, str]:
    suite, extensions = _split_hello(message)
    legacy_version = message[4:6]
    return {
        "version": _name_code(VERSIONS, extensions.get(SUPPORTED_VERSIONS, legacy_version)),
        "cipher_suite": _name_code(SUITES, suite),
        "group": _name_code(GROUPS, extensions.get(KEY_SHARE, b"")[:2]),
    }


def _extensions(rest: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield the type and body of each extension, whose header has its type and its length."""
    while len(rest) >= MESSAGE_HEADER_BYTES:
        end = MESSAGE_HEADER_BYTES + int.from_bytes(rest[2:4], "big")
        yield int.from_bytes(rest[:2], "big"), rest[MESSAGE_HEADER_BYTES:end]
        rest = rest[end:]


def _name_code(names: dict[int, str], code: bytes) -> str:
    number = int.from_bytes(code, "big")
    return names.get(number, f"0x{number:04x}")
