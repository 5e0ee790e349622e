"""One sender's one-way messages of one subject are handled in turn, and nothing else waits."""

import queue
import random
import threading
import time
from collections import defaultdict
from contextlib import ExitStack

import pytest

import ztransport.sync as zt
from tests.support.blocking import connected, logging_to
from tests.support.waiting import HANG_SECONDS, block_until
from ztransport.sync import _node, _threads
from ztransport.sync._loop import shared_loop

NUMBERS = [b"%d" % number for number in range(20)]


@pytest.fixture(autouse=True, params=["threads", "greenlets"])
def pool(request, monkeypatch):
    """Also runs each test with the pool that greenlets get, here with threads as its workers."""
    if request.param == "greenlets":

        def ordinary_pool(*arguments):
            return _threads.Threads(*arguments, concurrency)

        concurrency = shared_loop().concurrency
        monkeypatch.setattr(_node, "CallThreads", ordinary_pool)


def open_sender():
    return zt.open_node(None, cluster="c", node_id="web", tls=None)


class Gate:
    """A handler that records its messages, and blocks in those that say ``wait``."""

    def __init__(self):
        self.started = []
        self.opened = threading.Event()

    def __call__(self, message):
        self.started.append(message.payload)
        if message.payload == b"wait":
            assert self.opened.wait(HANG_SECONDS)

    def wait_for(self, *payloads):
        block_until(lambda: set(payloads) <= set(self.started))


def test_each_senders_messages_of_a_subject_end_in_the_order_of_sending():
    def record(message):
        time.sleep(random.random() / 5_000)
        ended[message.subject, message.metadata["sender"]].append(message.payload)

    ended = defaultdict(list)
    with connected() as (node, peer), open_sender() as other:
        node.handle_prefix("", record)
        senders = {b"a": peer, b"b": other.connect(node.address)}
        for number in NUMBERS:
            for name, sender in senders.items():
                sender.send("paid", number, metadata={"sender": name})
                sender.send("shipped", number, metadata={"sender": name})
    assert list(ended.values()) == [NUMBERS] * 4


def test_a_backlog_delays_no_request_no_other_subject_and_no_namesake_of_its_sender():
    gate = Gate()
    with connected(handler_threads=2) as (node, _), open_sender() as first, open_sender() as second:
        node.handle_prefix("", gate)
        peer = first.connect(node.address)
        peer.send_many("jobs", [b"wait", *NUMBERS])
        gate.wait_for(b"wait")
        peer.request("jobs", b"request")
        peer.send("other", b"subject")
        second.connect(node.address).send("jobs", b"sender")
        gate.wait_for(b"request", b"subject", b"sender")
        assert len(gate.started) == 4
        gate.opened.set()
    assert gate.started[4:] == NUMBERS


def test_the_order_outlasts_the_connection():
    gate = Gate()
    with connected() as (node, _), open_sender() as sender:
        node.handle("jobs", gate)
        with sender.connect(node.address, pooled=False) as peer:
            peer.send_many("jobs", [b"wait", b"old"])
            peer.request("jobs", b"arrived")
        peer = sender.connect(node.address)
        peer.send("jobs", b"new")
        peer.request("jobs", b"arrived")
        assert b"new" not in gate.started
        gate.opened.set()
    assert gate.started[-2:] == [b"old", b"new"]


@pytest.mark.parametrize("method", ["handle", "handle_prefix"])
def test_unordered_messages_are_handled_in_parallel(method):
    together, met = threading.Barrier(3, timeout=HANG_SECONDS), []
    with connected() as (node, peer):
        getattr(node, method)("jobs", ordered=False)(lambda _: met.append(together.wait()))
        peer.send_many("jobs", [b""] * 3)
    assert sorted(met) == [0, 1, 2]


def test_a_single_thread_keeps_the_order_across_subjects_and_requests():
    gate = Gate()
    with connected(handler_threads=1) as (node, peer):
        node.handle_prefix("", gate)
        peer.send_many("a", NUMBERS)
        peer.send("b", b"subject")
        peer.request("a", b"request")
        assert gate.started == [*NUMBERS, b"subject", b"request"]


def test_a_handler_that_fails_passes_on_its_turn():
    with connected() as (node, peer):
        node.handle("jobs", lambda _: 1 / 0)
        peer.send_many("jobs", [b""] * 3)
        block_until(lambda: node.statistics().handler_failures == 3)


def test_a_handler_that_drains_its_node_lets_the_messages_behind_it_run():
    def work(message):
        if message.payload == b"stop":
            results.put(node.drain(HANG_SECONDS))
        else:
            handled.append(message.payload)

    results, handled = queue.SimpleQueue(), []
    with connected() as (node, peer):
        node.handle("jobs", work)
        peer.send_many("jobs", [b"stop", *NUMBERS])
        assert results.get(timeout=HANG_SECONDS) is True
        assert handled == NUMBERS


def test_a_drain_that_times_out_counts_the_messages_that_wait_for_their_turn():
    gate = Gate()
    with connected() as (node, peer), ExitStack() as stack:
        stack.callback(gate.opened.set)
        node.handle("jobs", gate)
        peer.send_many("jobs", [b"wait", b"a", b"b"])
        peer.request("jobs", b"arrived")
        gate.wait_for(b"wait")
        assert not node.drain(0.01)
        gate.opened.set()
        block_until(lambda: node.statistics().unfinished >= 2)
    assert sorted(gate.started) == [b"arrived", b"wait"]


def test_a_long_wait_for_the_turn_is_logged_once_with_the_option(monkeypatch):
    monkeypatch.setattr(_threads, "LONG_WAIT_SECONDS", 0.01)
    gate, lines = Gate(), []
    with logging_to(lines.append), connected() as (node, peer):
        node.handle_prefix("", gate)
        peer.send_many("jobs", [b"wait", b"a", b"b"])
        block_until(lambda: lines)
        peer.send_many("more", [b"wait", b"c"])
        time.sleep(0.05)
        gate.opened.set()
    (line,) = (line for line in lines if "ordered=False" in line)
    assert "on 'jobs' wait" in line
