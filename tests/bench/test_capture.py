"""Capturing the TLS parameters and record sizes of a connection, with a recording TCP relay."""

from __future__ import annotations

import random
import socket

import pytest

from tests.support.server_hello import hello
from ztransport_bench.host import tls_settings
from ztransport_bench.host.processes import InvalidMeasurement
from ztransport_bench.plan import variants
from ztransport_bench.run.session import Session
from ztransport_bench.run.tap import capture
from ztransport_bench.run.tap.capture import Records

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
    with (
        socket.create_server(("127.0.0.1", 0)) as upstream,
        capture.tapped(upstream.getsockname()[1]) as tap,
    ):
        with pytest.raises(InvalidMeasurement, match="no handshake"):
            tap.found()
        dialling = socket.create_connection(("127.0.0.1", tap.port))
        accepted, _ = upstream.accept()
        with dialling, accepted:
            dialling.sendall(records(40))
            assert read_exactly(accepted, len(records(40))) == records(40)
            accepted.sendall(records(70))
            assert read_exactly(dialling, len(records(70))) == records(70)
            dialling.shutdown(socket.SHUT_WR)
            assert accepted.recv(1) == b""
        found = tap.found()
    assert found == {
        **tls_settings.NEGOTIATED,
        "resumed": False,
        "record_bytes_max_sent": 40,
        "record_bytes_max_received": 70,
    }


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
