"""The TCP relay that the handshake capture and the fault-injection tests share."""

import socket
import time
from contextlib import ExitStack

import pytest

from ztransport_bench.host.tcp_relay import TcpRelay


@pytest.fixture
def connect():
    """Return a function that opens a relay, and a client and a server socket joined through it."""
    with ExitStack() as stack:

        def open_pair(**options):
            listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
            relay = stack.enter_context(TcpRelay(listener.getsockname(), **options))
            client = stack.enter_context(socket.create_connection(("127.0.0.1", relay.port), 30))
            server = stack.enter_context(listener.accept()[0])
            server.settimeout(30)
            return relay, client, server

        yield open_pair


def test_both_directions_are_recorded_and_a_half_close_is_forwarded(connect):
    sent, received = bytearray(), bytearray()
    _, client, server = connect(recorders=lambda: (sent.extend, received.extend))
    client.sendall(b"ping")
    client.shutdown(socket.SHUT_WR)
    assert (server.recv(9), server.recv(9)) == (b"ping", b"")
    server.sendall(b"pong")
    assert (client.recv(9), sent, received) == (b"pong", b"ping", b"pong")


def test_bytes_arrive_no_sooner_than_the_delay(connect):
    _, client, server = connect(delay_s=0.05)
    start = time.monotonic()
    client.sendall(b"x")
    assert server.recv(1) == b"x"
    assert time.monotonic() - start >= 0.05


def test_a_paused_relay_holds_bytes_until_it_is_resumed(connect):
    relay, client, server = connect()
    relay.pause()
    client.sendall(b"x")
    server.settimeout(0.05)
    with pytest.raises(TimeoutError):
        server.recv(1)
    relay.resume()
    server.settimeout(30)
    assert server.recv(1) == b"x"


def test_closing_the_relay_cuts_its_connections(connect):
    relay, client, server = connect()
    relay.close()
    assert (client.recv(1), server.recv(1)) == (b"", b"")


def test_the_client_is_disconnected_if_the_upstream_refuses():
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        with (
            TcpRelay(unused.getsockname()) as relay,
            socket.create_connection(("127.0.0.1", relay.port), 30) as client,
        ):
            assert client.recv(1) == b""
