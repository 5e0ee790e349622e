"""The load generator's HTTP/1.1 against scripted servers. The tests check counts, never speed."""

from __future__ import annotations

import os
import select
import socket
import ssl
import threading
from itertools import count

import pytest

from tests.support.addresses import free_port
from tests.support.http_load import (
    CLOSING,
    OK,
    measure,
    measure_all,
    replying,
    server_context,
    serving,
    window,
)
from ztransport_bench.host import tls_settings
from ztransport_bench.record.statuses import FAILURES

pytestmark = pytest.mark.slow

MIB = 1 << 20
CHUNKED = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n"
ANY_TLS = {"cipher_suites": [], "groups": []}


@pytest.fixture(scope="module")
def files(tmp_path_factory):
    return tls_settings.issue(tmp_path_factory.mktemp("tls"))


@pytest.fixture(params=["plain", "tls"])
def security(request, files):
    """A server's context, and the load generator's options for it."""
    context = server_context(files) if request.param == "tls" else None
    return context, {"secured": request.param, "trust": files.trust_path}


def counts(result):
    assert result["event"] == "result", result
    return result["completed"], result["errors"]


def test_requests_have_their_headers_and_share_the_given_connections(security):
    context, options = security
    with serving(replying(OK), context) as server:
        result = measure(server.port, metadata=[["x-id", "7"]], window=2, **options)
    assert counts(result) == (20, {})
    assert (result["bytes"], result["statuses"], server.connections) == (40, {}, 4)
    head = f"GET /items HTTP/1.1\r\nhost: 127.0.0.1:{server.port}\r\nx-id: 7\r\n".encode()
    assert [request[1:] for request in server.requests] == [(head, b"")] * 20


@pytest.mark.parametrize(
    ("method", "reply", "closes", "size"),
    [
        ("GET", CHUNKED + b"10000\r\n%b\r\n" % bytes(65_536) * 20 + b"0\r\n\r\n", False, 20 << 16),
        ("GET", b"HTTP/1.0 200 OK\r\n\r\n" + bytes(MIB), True, MIB),
        ("GET", b"HTTP/1.1 103 Early Hints\r\n\r\n" + OK, False, 2),
        ("GET", b"HTTP/1.1 204 No Content\r\n\r\n", False, 0),
        ("GET", b"HTTP/1.1 304 Not Modified\r\nContent-Length: 9\r\n\r\n", False, 0),
        ("HEAD", CHUNKED, False, 0),
    ],
    ids=["chunked", "until close", "103", "204", "304", "HEAD"],
)
def test_each_kind_of_reply_is_read_to_its_end(method, reply, closes, size, security):
    context, options = security
    with serving(replying(reply, closes=closes), context) as server:
        result = measure(server.port, subject=f"{method} /", calls_max=4, **options)
    assert counts(result) == (4, {})
    assert (result["bytes"], result["rejected"]) == (4 * size, 0)
    assert server.connections == (4 if closes else 2)


def test_a_body_larger_than_the_socket_buffers_arrives_whole_in_both_directions(security, tmp_path):
    def echo(client):
        for _, body in client.requests():
            client.socket.sendall(
                b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n" % len(body) + body
            )

    context, options = security
    (tmp_path / "body").write_bytes(payload := os.urandom(4 * MIB))
    options |= {"payload_bytes": 4 * MIB, "payload_file": str(tmp_path / "body"), "calls_max": 3}
    with serving(echo, context) as server:
        result = measure(server.port, subject="POST /", **options)
    assert (counts(result), result["bytes"]) == ((3, {}), 24 * MIB)
    assert all(body == payload for _, _, body in server.requests)


def test_a_reply_before_the_end_of_the_request_counts():
    def refuse(client):
        client.head()
        client.socket.sendall(
            b"HTTP/1.1 413 Too Large\r\nConnection: close\r\nContent-Length: 0\r\n\r\n"
        )

    with serving(refuse) as server:
        result = measure(server.port, subject="POST /", payload_bytes=4 * MIB, calls_max=4)
    assert (counts(result), result["statuses"]) == ((4, {}), {"HTTP 413": 4})


@pytest.mark.parametrize(
    ("status", "rejected", "shed"),
    [(301, 20, 0), (404, 20, 0), (429, 20, 20), (503, 20, 20), (500, 0, 0), (599, 0, 0)],
)
def test_a_status_is_a_rejection_or_a_failure_as_the_record_has_it(status, rejected, shed):
    name = f"HTTP {status}"
    with serving(replying(b"HTTP/1.1 %d Why\r\nContent-Length: 0\r\n\r\n" % status)) as server:
        result = measure(server.port)
    assert counts(result) == (rejected, {name: 20} if name in FAILURES else {})
    assert (result["rejected"], result["shed"]) == (rejected, shed)
    assert (result["statuses"], result["first_error"]) == ({name: 20}, [name, "Why"])


@pytest.mark.parametrize(
    ("reply", "name", "text"),
    [
        (b"-ERR unknown command\r\n", "WrongReply", "not HTTP/1.1"),
        (b"HTTP/1.1 200 OK\r\nContent-Length: 999999999999\r\n\r\n", "WrongReply", "256 MiB"),
        (OK[:-1], "ConnectionLost", "closed the connection"),
    ],
)
def test_a_broken_reply_fails_with_its_cause(reply, name, text, security):
    context, options = security
    with serving(replying(reply, closes=True), context) as server:
        result = measure(server.port, calls_max=4, **options)
    assert counts(result) == (0, {name: 4})
    assert text in result["first_error"][1]


def test_a_request_without_a_reply_times_out_and_frees_its_connection():
    numbers = count()

    def ignore_first(client):
        for _ in client.requests():
            if next(numbers):
                client.socket.sendall(OK)

    with serving(ignore_first) as server:
        result = measure(server.port, connections=1, calls_max=3)
    assert counts(result) == (2, {"DeadlineExceeded": 1})


def test_the_pattern_connect_has_a_new_connection_for_each_request(security):
    context, options = security
    load = {"mode": "open", "rate": 400, "arrivals": "constant"}
    with serving(replying(OK), context) as server:
        closed = window(server.port, pattern="connect", **options)
        results = measure_all(closed, closed | {"load": load, "seconds": 0.05})
    assert [result["errors"] for result in results] == [{}, {}]
    assert server.connections == sum(result["completed"] for result in results) >= 39
    assert bool(results[0]["negotiated"]) == bool(context)


def test_a_server_that_serves_one_connection_at_a_time_gets_no_idle_ones(security):
    context, options = security
    load = {"mode": "open", "rate": 100, "arrivals": "constant"}
    with serving(replying(CLOSING, closes=True), context, is_serial=True) as server:
        slow = window(server.port, connections=8, load=load, seconds=0.15, keep="a", **options)
        results = measure_all(slow, slow)
    assert [counts(result) for result in results] == [(results[0]["sent"], {})] * 2


@pytest.mark.parametrize(
    ("clients", "pool_size", "filled"), [(8, 1, 8), (100, 1, 100), (1, 64, 12), (1, 4, 4)]
)
def test_a_warm_up_fills_the_pools_with_one_request_on_each_connection(clients, pool_size, filled):
    load = {"mode": "open", "rate": 100, "arrivals": "constant"}
    options = {"connections": clients, "window": pool_size, "load": load, "seconds": 0.02}
    with serving(replying(OK)) as server:
        result = measure(server.port, warm_up_s=1e-4, **options)  # It has time for no other.
    assert (counts(result), result["opened"]) == ((2, {}), 0)
    assert server.accepted == server.connections == filled
    assert len(server.requests) == filled + 2


def test_a_window_counts_the_connections_that_replace_those_of_the_server(security):
    context, options = security
    with serving(replying(CLOSING, closes=True), context) as server:
        result = measure(server.port, connections=1, **options)
    assert (result["opened"], result["reopened"], result["repeated"]) == (19, 19, 0)


@pytest.mark.parametrize(("requests", "connections"), [(1, 20), (5, 4), (20, 1)])
def test_the_clients_close_one_connection_for_so_many_requests(requests, connections):
    with serving(replying(OK)) as server:
        result = measure(server.port, connections=1, requests_per_connection=requests)
    assert (counts(result), server.connections) == ((20, {}), connections)
    assert result["reopened"] == 0


def test_one_closing_reply_does_not_end_keep_alive():
    numbers = count()

    def close_first(client):
        for _ in client.requests():
            client.socket.sendall(OK if next(numbers) else CLOSING)

    with serving(close_first) as server:
        assert counts(measure(server.port, connections=1)) == (20, {})
    assert server.connections == 2


@pytest.mark.parametrize(
    ("method", "reads", "expected"),
    [
        ("GET", False, (4, {}, 3)),
        ("GET", True, (4, {}, 3)),
        ("POST", False, (2, {"ConnectionLost": 2}, 0)),
    ],
)
def test_only_an_idempotent_request_is_repeated_when_its_connection_ends(method, reads, expected):
    def drop_second(client):
        requests = client.requests()
        if next(requests, None):
            client.socket.sendall(OK)
            if reads:
                next(requests, None)
            else:
                select.select([client.socket], [], [], 60)

    with serving(drop_second) as server:
        result = measure(server.port, subject=f"{method} /", connections=1, calls_max=4)
    assert (*counts(result), result["repeated"]) == expected


def test_a_request_is_repeated_only_once():
    with serving(lambda client: next(client.requests(), None)) as server:
        result = measure(server.port, connections=1, calls_max=2)
    # Only the first request has found an open connection.
    assert (*counts(result), result["repeated"]) == (0, {"ConnectionLost": 2}, 1)


def test_a_connection_that_the_server_closes_as_idle_costs_no_request():
    has_closed = threading.Event()

    def close_first(client):
        for _ in client.requests():
            if has_closed.is_set():
                client.socket.sendall(OK)
                continue
            # Corked, the reply and the end of the connection arrive together.
            client.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_CORK, 1)
            client.socket.sendall(OK)
            has_closed.set()
            client.socket.shutdown(socket.SHUT_WR)
            return

    with serving(close_first) as server:
        one = window(server.port, subject="POST /", connections=1, calls_max=1, keep="a")
        assert [counts(result) for result in measure_all(one, one, one)] == [(1, {})] * 3
    assert server.connections == 2


@pytest.mark.parametrize("suite", tls_settings.CIPHERS.values())
def test_the_server_gets_no_choice_of_suite_or_group(suite, files):
    with serving(replying(OK), server_context(files)) as server:
        result = measure(server.port, secured="tls", trust=files.trust_path, cipher_suites=[suite])
    assert result["negotiated"] == {**tls_settings.NEGOTIATED, "cipher_suite": suite}


def test_only_a_target_may_have_tls_1_2(files):
    context = server_context(files)
    context.maximum_version = ssl.TLSVersion.TLSv1_2
    with serving(replying(OK), context) as server:
        own = window(server.port, secured="tls", trust=files.trust_path)
        refused, result = measure_all(own, own | ANY_TLS)
    assert refused["error"].startswith("TLSError: ")
    assert (counts(result), result["negotiated"]["version"]) == ((20, {}), "TLSv1.2")


def test_a_host_name_is_resolved_and_verified_with_the_systems_cas(files):
    with serving(replying(OK), server_context(files)) as server:
        named = window(server.port, address=f"localhost:{server.port}", secured="tls", **ANY_TLS)
        environment = os.environ | {"SSL_CERT_FILE": files.trust_path}
        result, other = measure_all(
            named, named | {"server_name": "other"}, environment=environment
        )
    assert counts(result) == (20, {})
    assert f"host: localhost:{server.port}".encode() in server.requests[0][1]
    assert "dialled: other" in other["error"]


def test_a_server_of_another_ca_is_refused(files, tmp_path):
    with serving(replying(OK), server_context(files)) as server:
        result = measure(server.port, secured="tls", trust=tls_settings.issue(tmp_path).trust_path)
    assert result["error"].startswith("TLSError: ")
    assert not server.requests


def test_a_client_certificate_is_presented_only_with_mutual_tls(files):
    context = server_context(files)
    context.verify_mode = ssl.CERT_REQUIRED
    context.load_verify_locations(files.trust_path)
    pems = {"trust": files.trust_path, "chain": files.chain_path, "key": files.key_path}
    with serving(replying(OK), context) as server:
        assert counts(measure(server.port, secured="mtls", **pems)) == (20, {})
        assert measure(server.port, secured="tls", **pems)["completed"] == 0


def test_a_server_that_cannot_be_reached_is_refused_with_the_cause(files):
    assert "ConnectFailed: Connection refused" in measure(free_port())["error"]
    with serving(lambda client: client.socket.recv(9_999) and client.socket.sendall(OK)) as server:
        result = measure(server.port, secured="tls", trust=files.trust_path)
    assert result["error"] == "TLSError: the server does not speak TLS"
