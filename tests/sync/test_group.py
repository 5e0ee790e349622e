"""Groups, multipart messages and listener lifetimes in the blocking API."""

import errno
import itertools
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import numpy as np
import pytest

import ztransport.sync as zt
from tests.support.addresses import own_loopback


def open_node(address="127.0.0.1:0", name="n", **settings):
    return zt.open_node(address, cluster="tests", node_id=name, tls=None, **settings)


@pytest.fixture
def nodes():
    with ExitStack() as stack:
        opened = [stack.enter_context(open_node(name=name)) for name in "abc"]
        for node in opened:
            node.handle("who", lambda _, name=node.node_id: name.encode())
        yield opened


@pytest.mark.slow
def test_a_peer_group_shared_by_threads_fails_over_when_a_peer_closes(nodes):
    addresses = [node.address for node in nodes]
    with open_node(None) as client, zt.open_group(client, addresses) as group:
        assert group.request_all("who", b"") == dict(
            zip(addresses, [b"a", b"b", b"c"], strict=True)
        )
        assert group.peers[addresses[1]].request("who", b"") == b"b"
        with ThreadPoolExecutor(8) as threads:
            replies = threads.map(lambda _: group.request("who", b""), range(400))
            nodes[0].close()
            assert {b"b", b"c"} <= set(replies)
        assert group.statistics()[addresses[0]].state == "disconnected"
        inboxes = [node.subscribe("note") for node in nodes[1:]]
        group.send_all("note", b"all")
        group.send("note", b"one")
        group.send("note", b"one")
        assert [[next(each).payload for _ in "12"] for each in inboxes] == [[b"all", b"one"]] * 2
    with pytest.raises(zt.Closed):
        group.request("who", b"")


def test_a_group_built_on_cluster_membership_closes_with_its_node(nodes):
    cluster = zt.open_cluster(nodes[0], sealing="none")
    group = zt.open_group(nodes[0], cluster, where=lambda member: member.name == "a")
    assert group.request("who", b"", key="k", idempotent=True) == b"a"
    nodes[0].close()
    assert group.peers == {}


def test_a_blocking_gateway_forwards_to_the_peer_that_a_key_selects(nodes):
    with open_node() as front, zt.open_group(front, [node.address for node in nodes]) as group:
        front.handle("who", lambda message: message.forward(group.peer_for(message.payload)))
        peer = nodes[0].connect(front.address)
        for key in (b"%d" % number for number in range(10)):
            assert peer.request("who", key) == group.request("who", b"", key=key)


@pytest.mark.parametrize("closed", ["group", "node"])
def test_a_running_call_outlasts_the_end_of_its_groups_block_or_of_its_nodes(nodes, closed):
    began = threading.Event()

    def slow(_):
        began.set()
        time.sleep(0.1)
        return b"done"

    nodes[0].handle("slow", slow)
    with open_node(None) as client, ThreadPoolExecutor(1) as threads:
        group = zt.open_group(client, [nodes[0].address])
        with group if closed == "group" else client:
            reply = threads.submit(group.request, "slow", b"")
            began.wait()
        assert reply.result() == b"done"


def test_zt_timeout_bounds_a_groups_wait_for_a_reachable_peer():
    with open_node(None) as client, zt.open_group(client, ["unix:/nowhere"]) as group:  # noqa: SIM117
        with pytest.raises(zt.DeadlineExceeded, match="nowhere: ConnectFailed"), zt.timeout(0.01):
            group.request("who", b"", timeout=None)


def test_sync_streams_carry_lists_of_buffers_with_send_parts_and_receive_parts(nodes):
    def double(stream):
        while (parts := stream.receive_parts(allocate=lambda n: np.empty(n // 8))) is not None:
            stream.send_parts(2 * part for part in parts)

    nodes[0].handle_stream("double", double)
    array = np.arange(1_000_000.0)
    with zt.open_group(nodes[1], [nodes[0].address]) as group:
        with group.open_stream("double") as stream:
            with pytest.raises(zt.LimitExceeded, match="split it"):
                stream.send_parts(itertools.repeat(b""))
            stream.send_parts([array, array[:3]])
            assert stream.receive_parts() == [(2 * array).tobytes(), (2 * array[:3]).tobytes()]
            assert not stream.is_closed
            stream.finish()
            assert stream.receive_parts() is None
        assert stream.is_closed


def test_a_port_is_in_use_until_its_node_stops_listening():
    with open_node(f"{own_loopback()}:0", idle="spin") as first:
        with pytest.raises(OSError, match="cannot listen") as raised:
            open_node(first.address)
        assert raised.value.errno == errno.EADDRINUSE
        first.stop_listening()
        with open_node(first.address) as second:
            assert first.connect(second.address).local_address.startswith("127.0.0.1:")


def test_a_thread_misses_no_change_of_a_groups_peers_since_it_has_read_them(nodes):
    addresses = [node.address for node in nodes]
    with open_node(None) as client, zt.open_group(client, addresses) as group:
        while len(group.peers) < 3:
            group.peers_changed()
        with ThreadPoolExecutor(1) as other:

            def wait_for_two():
                while len(group.peers) > 2:
                    group.peers_changed()

            waiting = other.submit(wait_for_two)
            nodes[0].close()
            waiting.result()
        group.peers_changed()
        assert list(group.peers) == addresses[1:]
    with pytest.raises(zt.Closed):
        group.peers_changed()
