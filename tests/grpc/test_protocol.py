"""Paths, statuses, metadata, health and counters, with a node's own handlers."""

import queue

import grpc
import pytest
from prometheus_client import CollectorRegistry

import ztransport as zt
from tests.support.grpc_client import BOTH, TIMEOUT_S, Client
from ztransport import sync
from ztransport.metrics import Collector

Code = grpc.StatusCode
SERVING, NOT_SERVING = b"\x08\x01", b"\x08\x02"
CHECK = "grpc.health.v1.Health/Check"


@pytest.fixture
def node():
    settings = {"cluster": "c", "node_id": "n", "tls": None, "drain_timeout": 0}
    with sync.open_node("127.0.0.1:0", protocols=BOTH, **settings) as node:
        yield node


@pytest.fixture
def client(node):
    client = Client(node.address)
    yield client
    client.channel.close()


def test_a_path_with_a_query_fragment_or_extra_slash_reaches_no_handler(node, client):
    node.handle_prefix("", lambda _: b"reached")
    # Call each path twice. The second time, HPACK sends it as an index into the dynamic table.
    for method in ("/a.B/C", "a.B/C?x", "a.B/C?", "a.B/C#x", "a.B/C#") * 2:
        assert client.refusal(method)[0] == Code.UNIMPLEMENTED, method
        assert client.call("a.B/C", metadata=[("page", "/a#b")]) == b"reached"


@pytest.mark.parametrize("authority", ["a:1,b:1", "/run/a.sock", "services%2Forders", "[" * 200])
def test_any_authority_is_served_also_after_it_has_left_the_hpack_table(node, authority):
    node.handle("a.B/C", lambda message: message.metadata["k"])
    with grpc.insecure_channel(node.address, [("grpc.default_authority", authority)]) as channel:
        for count in range(100):
            value = str(count) * 40
            reply = channel.unary_unary("/a.B/C")(b"", metadata=[("k", value)], timeout=TIMEOUT_S)
            assert reply == value.encode()


def test_a_stream_to_an_unknown_method_fails_as_unimplemented_before_its_first_message(
    node, client
):
    node.handle("a.B/C", lambda _: b"")
    requests = queue.Queue()
    call = client.channel.stream_stream("/a.B/D")(iter(requests.get, None), timeout=TIMEOUT_S)
    assert call.code() == Code.UNIMPLEMENTED
    requests.put(None)


def test_the_values_of_a_repeated_header_are_joined_with_commas(node, client):
    node.handle("a.B/C", lambda message: message.metadata["tag"])
    call = client.channel.unary_unary("/a.B/C")
    assert call(b"", TIMEOUT_S, [("tag", "hot"), ("tag", "green")]) == b"hot,green"


def test_oversized_request_headers_get_the_http_status_431(node, client):
    node.handle("a.B/C", lambda _: b"")
    call = client.channel.unary_unary("/a.B/C").future(b"", TIMEOUT_S, [("tag", "x" * 40_000)])
    assert "431" in call.details()


def test_a_stream_handler_for_the_empty_prefix_serves_every_method_without_a_handler(node, client):
    def any_method(stream):
        stream.set_headers([("k", value) for key, value in stream.metadata_pairs if key == "k"])
        return stream.subject.encode() + b"".join(stream)

    node.handle_stream_prefix("", any_method)
    node.handle("a.B/Own", lambda _: b"own")
    call = client.channel.unary_unary("/a.B/C").future(b"!", metadata=[("k", "1"), ("k", "2")])
    assert call.result(TIMEOUT_S) == b"a.B/C!"
    assert list(call.initial_metadata()) == [("k", "1"), ("k", "2")]
    assert client.converse("x.Y/Z", b"1", b"2") == [b"x.Y/Z12"]
    assert (client.call("a.B/Own"), client.call(CHECK)) == (b"own", SERVING)
    node.remove_stream_prefix_handler("")
    assert client.refusal("x.Y/Z")[0] == Code.UNIMPLEMENTED


def test_a_failed_call_keeps_its_status_headers_and_details(node, client):
    def refuse(message):
        for name in ("connection", "grpc-status", "a!b"):
            with pytest.raises(zt.NotSupported):
                message.set_headers({name: b"0"})
        message.set_headers({"request": b"17"})
        message.set_trailers({"grpc-status-details-bin": bytes(3_000)})
        raise zt.Rejected(Code.INVALID_ARGUMENT, "é" * 20_000)

    node.handle("a.B/C", refuse)
    call = client.channel.unary_unary("/a.B/C").future(b"", timeout=TIMEOUT_S)
    assert (call.code(), call.details()[-5:]) == (Code.INVALID_ARGUMENT, "éé...")
    assert list(call.initial_metadata()) == [("request", "17")]
    assert list(call.trailing_metadata()) == [("grpc-status-details-bin", bytes(3_000))]


def test_set_health_overrides_the_status_for_check_and_watch(node, client):
    shop = b"\x10\x01\x0a\x04shop\x1d\0\0\0\0"  # Protobuf: the name between two unknown fields.
    watch = client.channel.unary_stream("/grpc.health.v1.Health/Watch")(b"", timeout=TIMEOUT_S)
    assert next(watch) == NOT_SERVING
    node.handle("shop/Place", lambda _: b"")
    assert (next(watch), client.call(CHECK, shop)) == (SERVING, SERVING)
    node.set_health(False)
    assert (next(watch), client.call(CHECK, shop)) == (NOT_SERVING, NOT_SERVING)
    node.set_health(True, "shop")
    assert (client.call(CHECK), client.call(CHECK, shop)) == (NOT_SERVING, SERVING)
    node.set_health(None)
    assert next(watch) == SERVING


def test_calls_are_counted_by_method_and_status(node, client):
    node.handle("a.B/C", lambda _: b"")
    client.call("a.B/C")
    client.refusal("a.B/C", bytes(5 << 20))
    client.refusal("made.Up/Name")
    (registry := CollectorRegistry()).register(Collector(node))

    def value(name, **labels):
        return registry.get_sample_value(f"ztransport_grpc_{name}", {"node": "n", **labels})

    assert value("calls_total", method="a.B/C", status="OK") == 1
    assert value("calls_total", method="a.B/C", status="RESOURCE_EXHAUSTED") == 1
    assert value("calls_total", method="other", status="UNIMPLEMENTED") == 1
    assert value("call_seconds_bucket", method="a.B/C", le="+Inf") == 2
    assert value("call_seconds_sum", method="a.B/C") > 0
    assert node.statistics().sent.faults.messages == 2
