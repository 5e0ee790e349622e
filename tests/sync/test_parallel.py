"""Many threads on one node. On a free-threaded Python they compete for its engine in parallel."""

import gc
import threading
from collections import Counter
from contextlib import suppress
from functools import partial

import pytest

import ztransport.sync as zt
from tests.support.backends import HANG_SECONDS
from tests.support.blocking import connected
from tests.support.threads import in_parallel
from tests.support.waiting import block_until

pytestmark = pytest.mark.slow

THREADS = range(6)


def test_each_thread_gets_its_own_replies_and_errors():
    def echo_or_reject(message):
        if message.payload.endswith(b"7"):
            raise zt.Rejected(7, message.payload.decode())
        return message.payload

    def call(thread):
        for number in range(300):
            payload = b"%d %d" % (thread, number)
            try:
                reply = peer.request("answer", payload, timeout=HANG_SECONDS)
            except zt.Rejected as error:
                reply = error.text.encode()
            assert reply == payload
            if number % 100 == thread:
                gc.collect(0)

    with connected() as (node, peer):
        node.handle("answer", echo_or_reject)
        in_parallel(*(partial(call, thread) for thread in THREADS))
        assert node.statistics().received.requests.messages == 300 * len(THREADS)


def test_each_message_reaches_one_reader_in_the_order_of_its_sender():
    count, readers = 2_000, range(3)
    finished = threading.Barrier(len(THREADS))

    def send(thread):
        for number in range(count):
            peer.send("events", b"%d %d" % (thread, number))
        if finished.wait(HANG_SECONDS) == 0:
            peer.send_many("events", [b"" for _ in readers])

    def read():
        payloads = iter(lambda: next(events).payload, b"")
        return [tuple(map(int, payload.split())) for payload in payloads]

    with connected() as (node, peer):
        events = node.subscribe("events", buffer_bytes_max=1_000)
        senders = (partial(send, thread) for thread in THREADS)
        shares = in_parallel(*(read for _ in readers), *senders)[: len(readers)]
    expected = Counter((thread, number) for thread in THREADS for number in range(count))
    assert sum(map(Counter, shares), Counter()) == expected
    for share in shares:
        for thread in THREADS:
            numbers = [number for sender, number in share if sender == thread]
            assert numbers == sorted(numbers)


def test_the_background_event_loop_is_not_starved_by_threads_that_send_continuously():
    over = threading.Event()

    def send():
        while not over.is_set():
            with suppress(zt.WouldBlock):
                peer.send_nowait("unread", b"x")

    def call_the_loop():
        try:
            with zt.timeout(HANG_SECONDS):
                for _ in range(5):
                    assert node.peer_count > 0
        finally:
            over.set()

    with connected(drain_timeout=0) as (node, peer), node.subscribe("unread"):
        in_parallel(call_the_loop, *(send for _ in THREADS))


def test_streams_are_read_written_and_reset_from_different_threads():
    payload = bytes(100_000)

    def echo(stream):
        for each in stream:
            stream.send(each)

    def write(stream):
        with pytest.raises((zt.Closed, zt.Rejected)):  # noqa: PT012
            while True:
                stream.send(payload)

    def read(stream):
        for _ in range(10):
            assert next(stream) == payload
            assert stream.acknowledged_count <= stream.sent_count
        stream.reset(zt.Rejected(7, "enough"))

    def use():
        for _ in range(3):
            with peer.open_stream("echo") as stream:
                in_parallel(partial(write, stream), partial(read, stream))

    with connected() as (node, peer):
        node.handle_stream("echo", echo)
        in_parallel(use, use, use)


def test_every_call_ends_when_another_thread_closes_the_node():
    def call(peer, running):
        peer.request("echo", b"")
        running.wait(HANG_SECONDS)
        with pytest.raises((zt.Closed, zt.ShuttingDown)):  # noqa: PT012
            while True:
                assert peer.request("echo", b"x", timeout=None) == b"x"

    def close(node, running):
        running.wait(HANG_SECONDS)
        node.close()

    for _ in range(10):
        with connected() as (node, peer):
            node.handle("echo", lambda message: message.payload)
            running = threading.Barrier(len(THREADS) + 1)
            calls = (partial(call, peer, running) for _ in THREADS)
            in_parallel(partial(close, node, running), *calls)


def test_a_second_close_waits_for_the_drain_and_drops_no_queued_message():
    handled, may_proceed = [], threading.Event()

    def note(message):
        may_proceed.wait(HANG_SECONDS)
        handled.append(message.payload)

    def close():
        node.close()
        assert len(handled) == 6

    with connected(handler_threads=1) as (node, peer):
        node.handle("note", note)
        peer.send_many("note", [b"x"] * 6)
        threading.Timer(0.2, may_proceed.set).start()
        in_parallel(close, close)


def test_a_handler_that_closes_its_node_during_another_close_still_replies():
    has_begun = threading.Event()

    def stop(_):
        has_begun.set()
        block_until(lambda: node._stack.is_closing)
        node.close()
        return b"stopped"

    def call():
        assert peer.request("stop", b"", timeout=HANG_SECONDS) == b"stopped"

    def close():
        has_begun.wait(HANG_SECONDS)
        node.close()

    with connected() as (node, _), connected() as (client, _):
        node.handle("stop", stop)
        peer = client.connect(node.address)
        in_parallel(call, close)


def test_an_unpooled_peer_closes_whichever_thread_drops_it_last():
    with connected() as (node, _peer):
        before = node.peer_count
        peers = [node.connect(node.address, pooled=False) for _ in range(20)]
        in_parallel(*(partial(list.clear, list(peers)) for _ in THREADS), peers.clear)
        while node.peer_count > before:
            node.peers_changed()
        assert node.peer_count == before
