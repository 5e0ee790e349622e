"""An interrupted read consumes nothing, wherever the interruption strikes."""

import itertools
import queue
import signal
import threading
from contextlib import suppress

import pytest

import ztransport.sync as zt
from tests.support.blocking import connected
from tests.support.interrupting import Interrupted, interrupted
from tests.support.waiting import HANG_SECONDS, block_until
from ztransport.sync._loop import shared_loop


def read_interrupted_at(place, read, send):
    """Return what a read or its retry gets. ``send`` is called once that is about to wait."""
    places, unsent = itertools.count(), [send]

    def is_due(name):
        if name in {"time_left", "_get"} and unsent:
            unsent.pop()()
        return next(places) == place

    with suppress(Interrupted):
        return interrupted(read, is_due), False
    if unsent:
        send()
    return read(), True


def check_every_place(read, send, expected=lambda number: b"%d" % number):
    for place in itertools.count():
        with zt.timeout(HANG_SECONDS):
            item, was_interrupted = read_interrupted_at(place, read, lambda n=place: send(n))
        assert item == expected(place)
        if not was_interrupted:
            break
    assert place > 3


def echo(stream):
    for payload in stream:
        stream.send(payload)


@pytest.mark.parametrize(
    "read",
    [
        lambda events: next(events)._inner.payload,
        lambda events: next(events.batches())[0]._inner.payload,
        lambda events: next(events.payloads())[0],
    ],
    ids=["messages", "batches", "payloads"],
)
def test_an_interrupted_read_of_a_subscription_takes_no_message(read):
    with connected() as (node, peer), node.subscribe("events") as events:
        check_every_place(lambda: read(events), lambda n: peer.send("events", b"%d" % n))
        assert events.buffered_bytes == 0


@pytest.mark.parametrize(
    "read",
    [next, lambda it: next(it.batches())[0], lambda it: next(it.batches(hold=True))[0]],
    ids=["messages", "batches", "held"],
)
def test_an_interrupted_read_of_a_stream_takes_no_message(read):
    with connected() as (node, peer):
        node.handle_stream("echo", echo)
        with peer.open_stream("echo") as stream:
            check_every_place(lambda: read(stream), lambda n: stream.send(b"%d" % n))


def test_an_interrupted_read_takes_no_parts_that_fit_into_one_message():
    with connected() as (node, peer):
        node.handle_stream("echo", echo)
        with peer.open_stream("echo") as stream:
            check_every_place(
                lambda: stream.receive_parts()[0], lambda n: stream.send_parts([b"%d" % n])
            )


def test_an_interrupted_read_takes_no_acknowledgement():
    with connected() as (node, peer):
        node.handle_stream("echo", echo)
        with peer.open_stream("echo") as stream:
            counts = stream.acknowledgements()
            check_every_place(counts.__next__, lambda _: stream.send(b""), lambda n: n + 1)


def test_a_signal_that_arrives_together_with_a_message_leaves_it_unread():
    def signal_and_send(stream):
        next(stream)
        signal.raise_signal(signal.SIGUSR1)  # In this thread, it does not end the reader's wait.
        stream.send(b"kept")

    def interrupt(*_):
        raise Interrupted

    former = signal.signal(signal.SIGUSR1, interrupt)
    try:
        with connected() as (node, peer):
            node.handle_stream("late", signal_and_send)
            with peer.open_stream("late") as stream:
                with pytest.raises(Interrupted):
                    stream.send(b"") or next(stream)
                assert list(stream) == [b"kept"]
    finally:
        signal.signal(signal.SIGUSR1, former)


def interrupt_at_its_result(read):
    """Interrupt a call as it leaves the loop's set of callers."""
    with pytest.raises(Interrupted):
        interrupted(read, lambda name: name == "discard")
    shared_loop().call(int)


@pytest.mark.parametrize("size", [1, 200_000])
def test_parts_that_an_interruption_kept_from_their_reader_are_not_acknowledged(size):
    outcomes = queue.SimpleQueue()

    def send(stream):
        stream.send_parts([bytes(size)])
        with suppress(zt.Error):
            stream.acknowledged(stream.sent_count)
        outcomes.put(stream.acknowledged_count < stream.sent_count)

    with connected() as (node, peer):
        node.handle_stream("parts", send)
        with peer.open_stream("parts") as stream:
            stream.finish()
            interrupt_at_its_result(lambda: stream.receive_parts(allocate=lambda n: bytearray(n)))
        assert outcomes.get(timeout=HANG_SECONDS)


def test_nothing_writes_to_the_target_of_parts_after_an_interruption():
    def allocate(_):
        has_begun.set()
        has_raised.wait(0.05)
        return target

    target, has_begun, has_raised = bytearray(200_000), threading.Event(), threading.Event()
    with connected() as (node, peer):
        node.handle_stream("parts", lambda stream: stream.send_parts([b"x" * len(target)]))
        with peer.open_stream("parts") as stream:
            with pytest.raises(Interrupted):
                interrupted(
                    lambda: stream.receive_parts(allocate=allocate),
                    lambda name: name == "_get" and has_begun.wait(HANG_SECONDS),
                )
            written = target.count(b"x")
            has_raised.set()
            shared_loop().call(int)
            assert target.count(b"x") == written


def test_an_interrupted_read_takes_no_member_event():
    other = zt.open_node("127.0.0.1:0", cluster="c", node_id="other", tls=None)
    with other, connected() as (node, _):
        cluster = zt.open_cluster(node, sealing="none", leave_timeout=0)
        zt.open_cluster(other, seeds=[node.address], sealing="none", leave_timeout=0)
        block_until(lambda: len(cluster.members) == 2)
        events = cluster.events()
        interrupt_at_its_result(events.__next__)
        assert next(events).kind == "joined"
