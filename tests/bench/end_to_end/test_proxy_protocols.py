"""Proxies before other servers than ours: as HTTP proxies, and as TCP proxies for any client."""

from __future__ import annotations

import socket
import ssl
from dataclasses import replace

import pytest

from tests.support.addresses import free_port
from tests.support.http_load import CLOSING, OK, measure, replying, serving
from ztransport_bench import proxies
from ztransport_bench.host import tls_settings
from ztransport_bench.proxies import KINDS, Leg, Proxy

pytestmark = pytest.mark.slow

TOOLS, MISSING = proxies.found()
AES_256 = tls_settings.CIPHERS["aes-256-gcm"]
LARGE = b"HTTP/1.1 200 OK\r\nContent-Length: 3000000\r\n\r\n" + bytes(3_000_000)


@pytest.fixture
def files(tmp_path):
    return replace(tls_settings.issue(tmp_path), cipher_suite=AES_256)


def proxy(name, leg, files):
    if name in MISSING:
        pytest.skip(MISSING[name])
    return Proxy(KINDS[name], TOOLS[name], [leg], files)


def load(leg, files, **options):
    return measure(
        leg.port, secured="tls", trust=files.trust_path, cipher_suites=[AES_256], **options
    )


@pytest.mark.parametrize("name", KINDS)
def test_a_proxy_carries_http_with_large_bodies_on_kept_connections(name, files):
    with serving(replying(LARGE)) as server:
        leg = Leg(free_port(), server.port, accepts_tls=True, protocol="http")
        with proxy(name, leg, files):
            options = {"subject": "POST /a?b", "payload_bytes": 2_000_000, "connections": 1}
            result = load(leg, files, calls_max=3, metadata=[["x_id", "7"]], **options)
    assert (result["completed"], result["statuses"], result["bytes"]) == (3, {}, 15_000_000)
    assert result["negotiated"]["cipher_suite"] == AES_256
    assert server.connections == 1
    for _, head, body in server.requests:
        assert head.startswith(b"POST /a?b HTTP/1.1\r\n")
        assert f"host: 127.0.0.1:{leg.port}\r\n".encode() in head.lower()
        assert b"x_id: 7" in head
        assert len(body) == 2_000_000


@pytest.mark.parametrize("name", ["nginx", "haproxy", "envoy"])
def test_an_http_proxy_keeps_the_clients_connection_if_the_server_closes(name, files):
    with serving(replying(CLOSING, closes=True)) as server:
        leg = Leg(free_port(), server.port, protocol="http")
        with proxy(name, leg, files), socket.create_connection((leg.host, leg.port), 30) as client:
            for _ in range(3):
                client.sendall(b"GET / HTTP/1.1\r\nhost: a\r\n\r\n")
                assert read_reply(client).startswith(b"HTTP/1.1 200")


@pytest.mark.parametrize("name", KINDS)
def test_a_tcp_proxy_admits_a_client_with_any_alpn_name_or_none(name, files):
    with serving(replying(OK)) as server:
        leg = Leg(free_port(), server.port, accepts_tls=True, protocol="tcp")
        with proxy(name, leg, files):
            for offer in ([], ["http/1.1"], ["mqtt", "h2"]):
                context = ssl.create_default_context(cafile=files.trust_path)
                context.set_alpn_protocols(offer)
                raw = socket.create_connection((leg.host, leg.port), 30)
                with context.wrap_socket(raw, server_hostname="localhost") as client:
                    client.sendall(b"any bytes\r\n\r\n")
                    assert read_reply(client) == OK
                    assert client.selected_alpn_protocol() is None


@pytest.mark.parametrize("issues_tickets", [False, True])
@pytest.mark.parametrize("name", [name for name in KINDS if name != "relay"])
def test_a_proxy_speaks_p256_and_issues_tickets_only_if_asked(name, issues_tickets, files):
    files = replace(files, group=tls_settings.FALLBACK_GROUP)
    context = ssl.create_default_context(cafile=files.trust_path)
    context.set_ecdh_curve("prime256v1")
    with serving(replying(OK)) as server:
        leg = Leg(free_port(), server.port, True, protocol="tcp", issues_tickets=issues_tickets)
        with proxy(name, leg, files):
            session = None
            for _ in range(2):
                raw = socket.create_connection((leg.host, leg.port), 30)
                options = {"server_hostname": "localhost", "session": session}
                with context.wrap_socket(raw, **options) as client:
                    client.sendall(b"any bytes\r\n\r\n")
                    read_reply(client)
                    session = client.session
                    is_resumed = client.session_reused
    assert is_resumed == issues_tickets


def read_reply(client):
    reply = b""
    while not reply.endswith(b"hi"):
        received = client.recv(4_096)
        assert received, reply
        reply += received
    return reply
