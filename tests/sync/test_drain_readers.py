"""A drain waits for the threads that read a subscription."""

import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest

from tests.support.backends import HANG_SECONDS
from tests.support.blocking import connected

SENT = [b"%d" % number for number in range(5)]
PATIENCE = 3_600

READS = {
    "loop": lambda events: ([message.payload] for message in events),
    "next": lambda events: iter(lambda: [next(events).payload], None),
    "batches": lambda events: ([each.payload for each in batch] for batch in events.batches()),
    "payloads": lambda events: events.payloads(),
    "next of payloads": lambda events: iter(lambda: next(events.payloads()), None),
}


@contextmanager
def filled():
    with connected() as (node, peer):
        node.handle("echo", lambda message: message.payload)
        events = node.subscribe("events")
        peer.send_many("events", SENT)
        peer.request("echo", b"")
        yield node, events


@pytest.mark.parametrize("count", [1, 3])
@pytest.mark.parametrize("name", READS)
def test_a_drain_waits_for_reading_threads_which_can_still_make_calls(name, count):
    def read(lists):
        for payloads in lists:
            has_begun.set()
            time.sleep(0.01)
            stored.extend(node.connect(database.address).request_many("put", payloads))

    stored, has_begun = [], threading.Event()
    with connected() as (database, _), filled() as (node, events):
        database.handle("put", lambda message: message.payload)
        threads = [threading.Thread(target=read, args=[READS[name](events)]) for _ in range(count)]
        for thread in threads:
            thread.start()
        assert has_begun.wait(HANG_SECONDS)
        assert node.drain(PATIENCE)
        assert sorted(stored) == SENT
    for thread in threads:
        thread.join()


def test_a_drain_waits_neither_for_its_own_thread_nor_for_one_that_has_ended():
    with filled() as (node, events):
        thread = threading.Thread(target=next, args=[events])
        thread.start()
        thread.join()
        next(events)
        assert node.drain(PATIENCE)
        assert next(events.payloads()) == SENT[2:]


def test_a_thread_that_closes_the_subscription_delays_no_drain_with_its_generator():
    with ThreadPoolExecutor(1) as other, filled() as (node, events):
        payloads = (message.payload for message in events)
        assert next(payloads) == SENT[0]
        events.close()
        assert other.submit(node.drain, HANG_SECONDS).result()


def test_a_drain_does_not_wait_for_the_thread_of_a_handler_that_has_read():
    with filled() as (node, events):
        node.handle("take", lambda _: next(events).payload)
        assert node.connect(node.address).request("take", b"") == SENT[0]
        assert node.drain(PATIENCE)
