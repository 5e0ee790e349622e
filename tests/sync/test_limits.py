"""Every timeout and limit of the blocking API takes effect, and with it that of the async API.

Nothing here has an enclosing `zt.timeout`, whose error would pass for that of an ignored timeout.
"""

import queue
import threading
import time
from contextlib import ExitStack

import pytest

import ztransport.sync as zt
from tests.support.addresses import free_port
from tests.support.backends import TrioBackend, pair
from tests.support.waiting import HANG_SECONDS, block_until
from ztransport._core import health
from ztransport.config import REQUEST_TIMEOUT_SECONDS

SOON = 0.02
WINDOW = 256
LIMITS = zt.Limits(subject_window_count=WINDOW)


def open_node(address="127.0.0.1:0", node_id="server", **settings):
    settings = {"drain_timeout": 0, "limits": LIMITS} | settings
    return zt.open_node(address, cluster="tests", node_id=node_id, tls=None, **settings)


@pytest.fixture
def server():
    """A node that answers no request on ``never``, and reads no message on ``unread``."""
    replies = []
    with open_node() as node, node.subscribe("unread", buffer_bytes_max=0):
        node.handle("never", lambda message: replies.append(message.defer()))
        node.handle_stream("idle", lambda stream: stream.wait_draining())
        yield node


@pytest.fixture
def client():
    with open_node(None, "client") as node:
        yield node


def raise_first(results):
    error = next(iter(results.values() if isinstance(results, dict) else results))
    if isinstance(error, Exception):
        raise error


REQUESTS = {
    "Peer.request": lambda peer, _, *what, **how: peer.request(*what, b"", **how),
    "Peer.request_many": lambda peer, _, *what, **how: raise_first(
        peer.request_many(*what, [b""], **how)
    ),
    "Group.request": lambda _, group, *what, **how: group.request(*what, b"", **how),
    "Group.request_all": lambda _, group, *what, **how: raise_first(
        group.request_all(*what, b"", **how)
    ),
}


@pytest.mark.parametrize("call", REQUESTS)
def test_an_unanswered_request_ends_at_its_timeout(server, client, call):
    with zt.open_group(client, [server.address]) as group, pytest.raises(zt.DeadlineExceeded):
        REQUESTS[call](client.connect(server.address), group, "never", timeout=SOON)


@pytest.mark.default_timeouts
@pytest.mark.parametrize("call", REQUESTS)
@pytest.mark.parametrize("given", [{}, {"timeout": 600}, {"timeout": None}], ids=str)
def test_a_handler_sees_the_given_or_the_default_timeout_as_its_deadline(
    server, client, call, given
):
    left = []
    server.handle("left", lambda m: left.append(m.deadline and m.deadline - time.monotonic()))
    with zt.open_group(client, [server.address]) as group:
        REQUESTS[call](client.connect(server.address), group, "left", **given)
    seconds = given.get("timeout", REQUEST_TIMEOUT_SECONDS)
    assert left == [None] if seconds is None else seconds - HANG_SECONDS < left[0] <= seconds


@pytest.mark.parametrize("method", ["send", "send_all"])
def test_a_groups_send_without_credit_ends_at_its_timeout(server, client, method):
    def flood():
        for _ in range(100 * WINDOW):
            raise_first(getattr(group, method)("unread", b"x", timeout=SOON) or [None])

    with zt.open_group(client, [server.address]) as group, pytest.raises(zt.DeadlineExceeded):
        flood()


def test_opening_a_stream_of_a_group_without_a_peer_ends_at_its_timeout(server, client):
    with zt.open_group(client, [server.address]) as group:
        server.close()
        block_until(lambda: not group.peers)
        with pytest.raises((zt.ConnectFailed, zt.DeadlineExceeded)):
            group.open_stream("idle", timeout=SOON)


def test_a_quorum_ends_the_wait_for_the_other_replicas(server, client, monkeypatch):
    monkeypatch.setattr("ztransport._group.group.DRAIN_TIMEOUT_SECONDS", 0)
    with open_node(node_id="other") as other:
        other.handle("never", lambda _: b"after all")
        with zt.open_group(client, [server.address, other.address]) as group:
            replies = group.request_all("never", b"", quorum=1, timeout=None)
    assert replies[other.address] == b"after all"


@pytest.mark.slow
def test_connect_retries_for_as_long_as_it_may_wait(client, caplog):
    address = f"127.0.0.1:{free_port()}"
    caplog.set_level("INFO", "ztransport")
    with pytest.raises(zt.ConnectFailed):
        client.connect(address, wait=SOON)
    caplog.clear()
    with ExitStack() as stack:

        def listen_after_an_attempt():
            block_until(lambda: "refused" in caplog.text)
            stack.enter_context(open_node(address))

        (thread := threading.Thread(target=listen_after_an_attempt)).start()
        try:
            assert client.connect(address, wait=HANG_SECONDS).node_id == "server"
        finally:
            thread.join()


@pytest.mark.parametrize("way", ["drain", "close"])
def test_a_drain_with_an_unanswered_request_ends_at_its_timeout(client, way):
    replies, errors = queue.SimpleQueue(), queue.SimpleQueue()

    def call():
        errors.put(peer.request_many("never", [b""], timeout=None)[0])

    with open_node(drain_timeout=SOON if way == "close" else 100 * HANG_SECONDS) as node:
        node.handle("never", lambda message: replies.put(message.defer()))
        peer = client.connect(node.address)
        threading.Thread(target=call, daemon=True).start()
        reply = replies.get(timeout=HANG_SECONDS)
        if way == "drain":
            assert node.drain(SOON) is False
            reply.send(b"")
    assert not isinstance(errors.get(timeout=HANG_SECONDS), zt.DeadlineExceeded)


def test_a_subscription_gives_no_credit_while_its_buffer_is_full(server, client):
    peer = client.connect(server.address)
    server.handle("ping", lambda _: None)
    with server.subscribe("notes", buffer_bytes_max=1) as notes:
        peer.send_many("notes", WINDOW * [b"x"])
        for _ in range(WINDOW - 1):
            next(notes)
        peer.request("ping", b"")
        with pytest.raises(zt.WouldBlock):
            peer.send_nowait("notes", b"x")


def test_receiving_parts_refuses_more_than_its_limit(server, client):
    server.handle_stream("parts", lambda stream: stream.send_parts([bytes(101)]))
    with (
        client.connect(server.address).open_stream("parts") as stream,
        pytest.raises(zt.LimitExceeded, match="bytes_max"),
    ):
        stream.receive_parts(bytes_max=100)


def test_held_messages_of_a_stream_count_only_once_they_are_acknowledged(server, client):
    counts = queue.SimpleQueue()

    def send_three(stream):
        stream.send_many(3 * [b"x"])
        stream.acknowledged(2)
        counts.put(stream.acknowledged_count)

    server.handle_stream("three", send_three)
    with client.connect(server.address).open_stream("three") as stream:
        batches, received = stream.batches(hold=True), 0
        while received < 3:
            received += len(next(batches))
        stream.acknowledge(2)
        assert counts.get(timeout=HANG_SECONDS) == 2


def test_a_blocking_handler_sets_a_grpc_responses_headers_trailers_and_compression(client):
    def handler(message):
        message.set_compression("gzip")
        message.set_headers({"first": b"1"})
        message.send_headers({"second": b"2"})
        message.set_trailers({"last": b"3"})
        return bytes(10_000)

    with open_node(protocols=("zt/1", "grpc")) as node:
        node.handle("a.B/C", handler)
        reply = client.connect(node.address, protocol="grpc").request("a.B/C", b"")
    assert reply == bytes(10_000)
    assert dict(reply.headers).items() >= {("first", b"1"), ("second", b"2")}
    assert dict(reply.trailers)["last"] == b"3"


def test_a_batch_of_messages_carries_its_metadata(server, client):
    with server.subscribe("notes") as notes:
        client.connect(server.address).send_many("notes", [b"a", b"b"], metadata={"key": b"1"})
        assert [next(notes).metadata for _ in range(2)] == 2 * [{"key": b"1"}]


@pytest.mark.parametrize(("budget_ms", "is_slow"), [(1, True), (1_000 * HANG_SECONDS, False)])
async def test_a_handler_counts_as_slow_only_beyond_its_budget(budget_ms, is_slow):
    async with pair(TrioBackend(), handler_budget_ms=budget_ms) as (node, peer):
        node.handle("work", lambda _: time.sleep(0.06))
        await peer.request("work", b"")
        assert bool(node.statistics().slow_handlers) == is_slow


@pytest.mark.parametrize(("budget_ms", "count"), [(0, 1), (1_000 * HANG_SECONDS, 0)])
def test_a_blocking_nodes_budget_applies_to_its_inline_handlers_and_not_to_threads(
    client, budget_ms, count
):
    with open_node(handler_budget_ms=budget_ms, protocols=("zt/1", "grpc")) as node:
        node.handle("t.T/Work", lambda _: time.sleep(SOON))
        peer = client.connect(node.address, protocol="grpc")
        peer.request("t.T/Work", b"", timeout=None)
        for _ in range(10):  # The node parses these 2,000 unknown fields in its event loop.
            peer.request(health.CHECK, b"\x10\0" * 2_000, timeout=None)
        assert list(node.statistics().slow_handlers) == count * [health.CHECK]


def test_a_member_with_a_shorter_leave_timeout_stops_waiting_first(server):
    def join(node, **how):
        # At this interval, a leave is retransmitted for minutes.
        settings = zt.ClusterSettings(gossip_interval_ms=60_000)
        return zt.open_cluster(node, sealing="none", settings=settings, **how)

    with open_node(node_id="patient") as first, open_node(node_id="hasty") as second:
        seed = join(server, leave_timeout=0)
        patient = join(first, seeds=[server.address], leave_timeout=HANG_SECONDS)
        hasty = join(second, seeds=[server.address], leave_timeout=SOON)
        block_until(lambda: len(patient.members) > 1 and len(hasty.members) > 1)
        block_until(lambda: len(seed.members) == 3)
        (leaving := threading.Thread(target=patient.close)).start()
        try:
            time.sleep(5 * SOON)
            hasty.close()
            assert leaving.is_alive()
        finally:
            first._loop.run(first._inner.aclose)  # This ends the wait.
            leaving.join()
