"""Capturing the TLS parameters and record sizes of a connection, with a recording TCP relay."""

from __future__ import annotations

import random
import socket

import pytest

from tests.support.server_hello import hello
from ztransport_bench.host import tls_settings
from ztransport_bench.host.errors import InvalidMeasurement
from ztransport_bench.host.tcp_relay import TcpRelay
from ztransport_bench.plan import variants
from ztransport_bench.testbed.replica_watch import Replicas
from ztransport_bench.testbed.session import Session
from ztransport_bench.testbed.tap.capture import Records
from ztransport_bench.testbed.tap.hop import Capture

SIZES = (900, 16_384, 1)


def records(*sizes: int) -> bytes:
    """Build a ServerHello, a long handshake record, and data records of these payload sizes."""
    sealed = [b"\x17\x03\x03" + (size + 17).to_bytes(2, "big") + bytes(size + 17) for size in sizes]
    return hello() + b"\x16\x03\x03\x7f\xff" + bytes(0x7FFF) + b"".join(sealed)


@pytest.mark.parametrize("seed", range(5))
def test_the_largest_tls_record_is_found_however_the_stream_is_split(seed: int) -> None:
    source, parser, rest = random.Random(seed), Records(), records(*SIZES)
    while rest:
        size = source.choice((1, 2, 5, 700, 9_000))
        parser.hear(rest[:size])
        rest = rest[size:]
    assert parser.plaintext_bytes_max == 16_384
    assert bytes(parser.begin).startswith(hello())


def test_the_capturing_relay_forwards_bytes_and_reports_tls_parameters_and_record_sizes() -> None:
    hop = Capture()
    with (
        socket.create_server(("127.0.0.1", 0)) as upstream,
        TcpRelay(upstream.getsockname(), recorders=hop.recorders) as tap,
    ):
        dialling = socket.create_connection(("127.0.0.1", tap.port))
        accepted, _ = upstream.accept()
        with dialling, accepted:
            dialling.sendall(records(40))
            assert read_exactly(accepted, len(records(40))) == records(40)
            accepted.sendall(records(70))
            assert read_exactly(dialling, len(records(70))) == records(70)
            dialling.shutdown(socket.SHUT_WR)
            assert accepted.recv(1) == b""
    assert hop.byte_counts == (len(records(40)), len(records(70)))
    assert hop.found(b"absent") == {
        "security": "tls",
        "payload_visible": False,
        **tls_settings.NEGOTIATED,
        "resumed": False,
        "record_bytes_max_sent": 40,
        "record_bytes_max_received": 70,
    }


def sealed(size: int) -> bytes:
    return b"\x17\x03\x03" + size.to_bytes(2, "big") + bytes(size)


CLIENT_HELLO = b"\x16\x03\x01\x00\xc8" + bytes(200) + b"\x14\x03\x03\x00\x01\x01"
SERVER_FLIGHT = hello() + sealed(700)
MARKER = b"server-"
ESTABLISHED = {
    "plain": (b"hello", b"server-1"),
    "tls": (CLIENT_HELLO + sealed(53), SERVER_FLIGHT),
    "mtls": (CLIENT_HELLO + sealed(500) + sealed(96) + sealed(53), SERVER_FLIGHT),
}
UNFINISHED = {
    "no reply": (CLIENT_HELLO, b""),
    "half a reply": (CLIENT_HELLO, SERVER_FLIGHT[:20]),
    "only the hellos": (CLIENT_HELLO, SERVER_FLIGHT),
    "the client's alert": (CLIENT_HELLO + sealed(19), SERVER_FLIGHT),
    "an empty certificate": (CLIENT_HELLO + sealed(25), SERVER_FLIGHT),
    "most of Finished": (CLIENT_HELLO + sealed(53)[:-1], SERVER_FLIGHT),
    "an alert to a silent client": (b"", b"\x15\x03\x03\x00\x02\x02\x32"),
}


def capture_of(*connections: tuple[bytes, bytes]) -> Capture:
    return Capture([(bytearray(towards), bytearray(back)) for towards, back in connections])


@pytest.mark.parametrize("state", UNFINISHED)
def test_an_unfinished_handshake_alone_is_not_judged(state: str) -> None:
    hop = capture_of(UNFINISHED[state])
    assert Replicas(captures={1: hop}).captured(MARKER) == {}
    with pytest.raises(InvalidMeasurement, match="no established connection"):
        hop.found(MARKER)


@pytest.mark.parametrize("state", UNFINISHED)
@pytest.mark.parametrize("security", ESTABLISHED)
def test_a_hop_is_judged_by_its_established_connections(security: str, state: str) -> None:
    found = capture_of(UNFINISHED[state], ESTABLISHED[security]).found(MARKER)
    assert found["security"] == security
    assert found == capture_of(ESTABLISHED[security]).found(MARKER)


def test_mutual_tls_is_never_taken_for_less_while_its_bytes_arrive() -> None:
    towards, back = ESTABLISHED["mtls"]
    hops = [capture_of((towards[:size], back)) for size in range(len(CLIENT_HELLO), len(towards))]
    assert {hop.found(MARKER)["security"] for hop in hops if hop.has_traffic} == {"mtls"}


@pytest.mark.parametrize("weaker", ["plain", "tls"])
def test_one_weaker_connection_decides_a_hops_security(weaker: str) -> None:
    assert capture_of(ESTABLISHED["mtls"], ESTABLISHED[weaker]).found(MARKER)["security"] == weaker


@pytest.mark.parametrize("security", ["tls", "mtls"])
def test_a_greeting_before_the_handshake_does_not_hide_it(security: str) -> None:
    towards, back = ESTABLISHED[security]
    towards = towards[:5] + b"\x01\x00" + towards[7:]  # the header of a ClientHello
    greeted = capture_of((b"STARTTLS\r\n" + towards, b"INFO {}\r\n" + back))
    assert greeted.found(MARKER) == capture_of((towards, back)).found(MARKER)
    assert greeted.found(MARKER)["security"] == security


def read_exactly(source: socket.socket, size: int) -> bytes:
    """Read `size` bytes, or fewer at EOF."""
    found = b""
    while len(found) < size and (data := source.recv(size - len(found))):
        found += data
    return found


@pytest.mark.slow
def test_a_session_captures_the_handshake_of_every_encrypted_variant() -> None:
    names = ("plain", "tls", "mtls", "proxy-plain:relay", "proxy-tls:relay", "proxy-mtls:relay")
    chosen = variants.chosen(names)
    with Session(chosen, {"broker"}) as running:
        running.begin(0)
    hops = running.hops
    assert set(hops) == {"tls", "mtls", "proxy-tls:relay", "proxy-mtls:relay"}
    for hop in hops.values():
        assert {name: hop[name] for name in tls_settings.NEGOTIATED} == tls_settings.NEGOTIATED
        assert hop["resumed"] is False
        assert 1_024 < hop["record_bytes_max_sent"] <= 16_384
        assert 1_024 < hop["record_bytes_max_received"] <= 16_384
