"""The parsing of TLS parameters from a captured ServerHello."""

from __future__ import annotations

import struct

import pytest

from tests.support.server_hello import hello
from ztransport_bench.host import tls_settings
from ztransport_bench.testbed.tap import handshake


def test_version_suite_and_group_are_parsed_from_a_server_hello() -> None:
    assert handshake.server_hello(hello() + b"more") == tls_settings.NEGOTIATED
    other = handshake.server_hello(hello(0x1302, 0x11EC, 0x0303))
    assert other == {
        "version": "0x0303",
        "cipher_suite": "TLS_AES_256_GCM_SHA384",
        "group": "X25519MLKEM768",
    }


def test_a_resumed_session_is_detected_by_its_pre_shared_key_extension() -> None:
    assert not handshake.is_resumed(hello())
    assert handshake.is_resumed(hello(more=struct.pack(">HHH", 41, 2, 0)))
    assert not handshake.is_resumed(hello()[:20])


def test_an_incomplete_server_hello_gives_none() -> None:
    whole = hello()
    assert all(handshake.server_hello(whole[:size]) is None for size in range(len(whole)))


@pytest.mark.parametrize("captured", [b"HTTP/1.1 400", b"\x15\x03\x03\x00\x02\x02\x28"])
def test_bytes_that_are_not_a_server_hello_raise_value_error(captured: bytes) -> None:
    with pytest.raises(ValueError, match="no ServerHello"):
        handshake.server_hello(captured)
