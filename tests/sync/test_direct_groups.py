"""Calls that can end at once do not switch threads, and leave all else to the loop."""

import gc
import itertools
import queue
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from types import MappingProxyType, SimpleNamespace

import numpy as np
import pytest

import ztransport.sync as zt
from tests.support.interrupting import Interrupted, interrupted
from tests.support.waiting import HANG_SECONDS, block_until
from ztransport.sync._loop import BackgroundLoop


@pytest.fixture
def site():
    def open_node(address):
        node = zt.open_node(address, cluster="c", node_id="n", tls=None, drain_timeout=0)
        return stack.enter_context(node)

    with ExitStack() as stack:
        servers, client = [open_node("127.0.0.1:0") for _ in range(2)], open_node(None)
        for server in servers:
            server.handle("echo", lambda message: message.payload)
        names = [server.address for server in servers]
        group = stack.enter_context(zt.open_group(client, names))
        block_until(lambda: len(group.peers) == 2)
        peer = client.connect(names[0])
        yield SimpleNamespace(servers=servers, client=client, group=group, peer=peer, names=names)


def total(group, counter):
    return sum(getattr(each, counter) for each in group.statistics().values())


def share(site):
    with site.client.connect(site.names[0]) as peer:
        return peer == site.peer


CALLS = {
    "request": lambda at: at.group.request("echo", b"x") == b"x",
    "keyed": lambda at: at.group.request("echo", np.ones(1, "u2"), key="k") == b"\1\0",
    "idempotent": lambda at: at.group.request("echo", b"x", idempotent=True) == b"x",
    "request_all": lambda at: at.group.request_all("echo", b"x") == dict.fromkeys(at.names, b"x"),
    "quorum": lambda at: b"x" in at.group.request_all("echo", b"x", quorum=1).values(),
    "send": lambda at: at.group.send("echo", b"x", metadata={"k": b"v"}) is None,
    "send_all": lambda at: at.group.send_all("echo", b"x") == dict.fromkeys(at.names),
    "peer_for": lambda at: at.group.peer_for("k").is_up,
    "request_many": lambda at: at.peer.request_many("echo", [b"x", b"y"]) == [b"x", b"y"],
    "send_many": lambda at: at.peer.send_many("echo", [b"x", b"y"]) is None,
    "wait_room": lambda at: at.peer.wait_room("echo") is None,
    "connect": share,
    "peers": lambda at: at.peer in at.client.peers,
    "group_peers": lambda at: sorted(at.group.peers) == sorted(at.names),
    "peer_count": lambda at: at.client.peer_count == 3,
    "advertised_address": lambda at: at.peer.advertised_address == at.names[0],
}


@pytest.fixture
def switches(monkeypatch):
    """The functions that threads have had the loop run."""
    called, run = [], BackgroundLoop.run

    def counted(loop, function, *arguments, **named):
        called.append(function)
        return run(loop, function, *arguments, **named)

    monkeypatch.setattr(BackgroundLoop, "run", counted)
    return called


@pytest.mark.parametrize("name", CALLS)
def test_a_call_that_can_end_at_once_stays_in_its_thread(name, site, switches):
    switches.clear()
    assert CALLS[name](site)
    assert switches == []


@pytest.mark.parametrize("mapping", [dict, MappingProxyType], ids=["direct", "through the loop"])
@pytest.mark.parametrize("method", ["request", "request_all", "send_all"])
def test_a_groups_call_passes_on_its_arguments(method, mapping, site):
    got = queue.SimpleQueue()
    for server in site.servers:
        server.handle("note", lambda m: got.put((m.payload, m.metadata, m.deadline)))
    getattr(site.group, method)("note", b"x", timeout=1_000, metadata=mapping({"k": b"v"}))
    payload, metadata, deadline = got.get(timeout=HANG_SECONDS)
    assert (payload, metadata) == (b"x", {"k": b"v"})
    assert method == "send_all" or 900 < deadline - time.monotonic() < 1_001


def test_a_key_selects_the_same_peer_directly_and_through_the_loop(site):
    for server in site.servers:
        server.handle("who", lambda _, name=server.address: name.encode())
    for key, mapping in itertools.product(["", *"abcdefgh"], [dict, MappingProxyType]):
        reply = site.group.request("who", b"", key=key, metadata=mapping({}))
        assert reply.decode() == site.group.peer_for(key).address


def test_a_handler_reads_its_deadline_in_its_own_thread(site, switches):
    site.servers[0].handle("when", lambda message: str(message.deadline).encode())
    switches.clear()
    deadline = float(site.peer.request("when", b"", timeout=1_000))
    assert 900 < deadline - time.monotonic() < 1_001
    assert switches == []


def test_members_are_current_and_only_their_first_read_switches_threads(site, switches):
    with zt.open_cluster(site.servers[0], sealing="none") as cluster:
        for role in (b"old", b"new"):
            cluster.update_properties({"role": role})
            assert cluster.own.properties == cluster.members[0].properties == {"role": role}
        cluster.leave()
        members = cluster.members
        switches.clear()
        assert cluster.members == members == (cluster.own,)
        assert switches == []


def test_a_handler_defers_replies_and_forwards_in_its_own_thread(site, switches):
    front, back = site.servers
    onward = front.connect(back.address)
    front.handle("late", lambda message: message.forward(onward))
    back.handle("late", lambda message: message.defer().send(b"done"))
    front.handle("never", lambda message: message.defer().fault(404, "no job"))
    switches.clear()
    assert site.peer.request("late", b"") == b"done"
    with pytest.raises(zt.Rejected, match="404: no job"):
        site.peer.request("never", b"")
    assert switches == []


@pytest.mark.parametrize("name", ["request", "idempotent", "request_all", "quorum", "send_all"])
def test_an_interruption_at_any_place_leaves_no_call_running(name, site):
    for place in itertools.count():
        places = itertools.count(-place)
        with suppress(Interrupted):
            assert interrupted(lambda: CALLS[name](site), lambda _, at=places: next(at) == 0)
            break
        assert site.group._inner._pool.counts.running == 0
    assert place > 3
    block_until(lambda: total(site.group, "calls_in_flight") == 0)


def test_an_interrupted_request_is_cancelled(site):
    for server in site.servers:
        server.handle("never", lambda message, held=[]: held.append(message.defer()))
    with pytest.raises(Interrupted):
        interrupted(
            lambda: site.group.request("never", b"", idempotent=True, timeout=0.1),
            lambda name: name == "wait_within",
        )
    assert total(site.group, "calls") >= 1
    assert (total(site.group, "calls_in_flight"), total(site.group, "timeouts")) == (0, 0)


def reject(_):
    raise zt.Rejected(404, "no such order")


def test_a_rejection_ends_a_groups_request_in_its_thread_and_keeps_no_payload(site, switches):
    for server in site.servers:
        server.handle("get", reject)
    payload = bytes(100)
    references = sys.getrefcount(payload)
    switches.clear()
    gc.disable()
    try:
        with pytest.raises(zt.Rejected, match="404: no such order.*'get' to .*timeout=9") as raised:
            site.group.request("get", payload, timeout=9)
        assert raised.value.peer.split()[0] in site.names
        del raised
        assert sys.getrefcount(payload) == references
    finally:
        gc.enable()
    assert switches == []
    assert [total(site.group, name) for name in ("calls", "errors", "calls_in_flight")] == [1, 0, 0]


@pytest.mark.parametrize("callee", ["peer", "group"])
def test_a_blocked_caller_creates_the_exception_of_its_rejection(callee, site, monkeypatch):
    def noted(error, *arguments):
        creators.append(threading.current_thread())
        initialize(error, *arguments)

    creators, initialize = [], zt.Rejected.__init__
    monkeypatch.setattr(zt.Rejected, "__init__", noted)
    for server in site.servers:
        server.handle("get", reject)
    for _ in range(20):  # The loop delivers those that arrive while it is awake.
        with pytest.raises(zt.Rejected, match="404: no such order") as raised:
            getattr(site, callee).request("get", b"")
        assert raised.value._has_escaped()
    assert threading.current_thread() in creators


def test_a_rejection_ends_a_peers_run_of_failures(site):
    for server in site.servers:
        server.handle("get", reject)
        server.handle("fail", lambda _: 1 / 0)
    for _ in range(10):
        with pytest.raises(zt.HandlerFailure):
            site.group.request("fail", b"", key="k")
        with pytest.raises(zt.Rejected):
            site.group.request("get", b"", key="k")
    assert total(site.group, "ejections") == 0


def test_a_failed_attempt_is_retried_at_another_peer_and_not_repeated(site):
    refusals = []

    def refuse(message):
        refusals.append(message.payload)
        raise zt.Overloaded("the disk is full")

    site.servers[0].handle("echo", refuse)
    assert [site.group.request("echo", each) for each in (b"1", b"2")] == [b"1", b"2"]
    counted = site.group.statistics()[site.names[0]]
    assert counted.calls == counted.errors == counted.retries == len(set(refusals)) == len(refusals)
    assert refusals
    assert total(site.group, "calls_in_flight") == 0


@pytest.mark.slow
def test_a_silent_peers_idempotent_request_gets_a_duplicate(site):
    held, first = [], threading.Lock()

    def hold_first(message):
        return held.append(message.defer()) if first.acquire(blocking=False) else b"second"

    for server in site.servers:
        server.handle("get", hold_first)
    assert site.group.request("get", b"", idempotent=True, timeout=2) == b"second"
    assert (total(site.group, "timeouts"), total(site.group, "calls_in_flight")) == (1, 0)


def test_a_waiting_broadcast_is_in_flight_and_raises_if_it_misses_its_quorum(site):
    replies = queue.SimpleQueue()
    for server in site.servers:
        server.handle("put", lambda message: replies.put(message.defer()))
    with ThreadPoolExecutor(1) as thread:
        call = thread.submit(site.group.request_all, "put", b"", quorum=2, timeout=None)
        good, bad = (replies.get(timeout=HANG_SECONDS) for _ in range(2))
        assert total(site.group, "calls_in_flight") == 2
        good.send(b"stored")
        bad.fault(507)
        missed = call.exception(HANG_SECONDS)
    assert isinstance(missed, zt.QuorumMissed)
    assert {type(each) for each in missed.results.values()} == {bytes, zt.Rejected}


def test_send_many_leaves_the_rest_of_a_batch_to_the_loop_in_order(site):
    inbox = site.servers[0].subscribe("batch")
    site.peer.send_many("batch", [b"a", np.ones(1, "u2"), b"c"])
    assert [next(inbox).payload for _ in range(3)] == [b"a", b"\1\0", b"c"]


def test_connect_shares_no_peer_that_is_closed_or_whose_node_has_drained(site):
    site.peer.close()
    assert site.client.connect(site.names[0]).request("echo", b"x") == b"x"
    site.client.drain(0)
    with pytest.raises(zt.ShuttingDown):
        site.client.connect(site.names[0])


@pytest.mark.slow
def test_every_call_of_many_threads_is_counted(site):
    def work(_):
        return all(CALLS[name](site) for name in ("request", "send", "quorum") * 100)

    with ThreadPoolExecutor(8) as threads:
        assert all(threads.map(work, range(8)))
    block_until(lambda: total(site.group, "calls_in_flight") == 0)
    assert total(site.group, "calls") == 8 * 100 * 4
