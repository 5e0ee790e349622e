"""A thread waits for acknowledgements itself, and timeouts and interruptions still end the wait."""

import queue
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest

import ztransport.sync as zt
from tests.support.blocking import connected
from tests.support.interrupting import Interrupted
from tests.support.waiting import HANG_SECONDS
from ztransport.sync import _stream
from ztransport.sync._loop import BackgroundLoop


@pytest.fixture(autouse=True)
def uploads_wait_in_their_thread(monkeypatch):
    monkeypatch.setattr(_stream, "_UPLOAD_WAIT_SECONDS", HANG_SECONDS)


@contextmanager
def slow_store():
    """Yield a peer, the event that lets its handler read, and a queue of what that has read."""

    def store(stream):
        may_read.wait(HANG_SECONDS)
        stored.put(list(stream))

    may_read, stored = threading.Event(), queue.SimpleQueue()
    with connected() as (node, peer):
        node.handle_stream("store", store)
        try:
            yield peer, may_read, stored
        finally:
            may_read.set()


def upload(peer, wait=lambda _: None):
    with peer.open_stream("store") as stream:
        stream.send(b"row")
        stream.finish()
        wait(stream)


WAITS = {
    "acknowledged": lambda stream: stream.acknowledged(1),
    "acknowledgements": lambda stream: next(stream.acknowledgements()),
}


@pytest.mark.parametrize("wait", [*WAITS.values(), lambda _: None], ids=[*WAITS, "block"])
def test_a_wait_for_acknowledgements_does_not_switch_to_the_loop(wait, monkeypatch):
    with slow_store() as (peer, may_read, stored), monkeypatch.context() as patch:
        patch.delattr(BackgroundLoop, "run")
        may_read.set()
        upload(peer, wait)
        assert stored.get(timeout=HANG_SECONDS) == [b"row"]


@pytest.mark.parametrize("seconds", [0, 0.01])
@pytest.mark.parametrize("wait", WAITS.values(), ids=WAITS)
def test_a_timeout_ends_the_wait_and_leaves_the_stream_usable(wait, seconds):
    with slow_store() as (peer, may_read, _), peer.open_stream("store") as stream:
        stream.send(b"row")
        with pytest.raises(zt.DeadlineExceeded, match="`timeout` block"), zt.timeout(seconds):
            wait(stream)
        may_read.set()
        stream.finish()
        assert list(stream.acknowledgements()) == [1]


def test_a_timeout_at_the_end_of_an_upload_lets_its_handler_go_on():
    with slow_store() as (peer, may_read, stored):
        with pytest.raises(zt.DeadlineExceeded, match="`timeout` block"), zt.timeout(0.01):
            upload(peer)
        may_read.set()
        assert stored.get(timeout=HANG_SECONDS) == [b"row"]


def test_a_signal_at_the_end_of_an_upload_lets_its_handler_go_on():
    def interrupt(_, frame):
        if frame.f_code.co_name == "_confirm_directly":
            signal.setitimer(signal.ITIMER_REAL, 0)
            raise Interrupted

    former = signal.signal(signal.SIGALRM, interrupt)
    try:
        with slow_store() as (peer, may_read, stored):
            with pytest.raises(Interrupted):
                upload(peer, lambda _: signal.setitimer(signal.ITIMER_REAL, 0.01, 0.01))
            may_read.set()
            assert stored.get(timeout=HANG_SECONDS) == [b"row"]
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, former)


@pytest.mark.parametrize("wait", [*WAITS.values(), lambda _: None], ids=[*WAITS, "block"])
def test_a_refusal_after_a_greeting_ends_the_wait(wait):
    def refuse(stream):
        stream.send(b"welcome")
        next(stream)
        raise zt.Rejected(507, "the disk is full")

    def upload_after_greeting():
        with peer.open_stream("store") as stream:
            next(stream)
            stream.send(b"row")
            stream.finish()
            wait(stream)

    with connected() as (node, peer):
        node.handle_stream("store", refuse)
        with pytest.raises(zt.Rejected, match="full"):
            upload_after_greeting()


def test_an_upload_waits_although_another_thread_has_given_up_on_its_acknowledgements():
    def show_progress(stream):
        with pytest.raises(zt.DeadlineExceeded), zt.timeout(0):
            next(stream.acknowledgements())

    def upload_with_progress():
        with peer.open_stream("store") as stream:
            iter(stream)
            stream.send(b"row")
            stream.finish()
            other.submit(show_progress, stream).result(HANG_SECONDS)

    with (
        slow_store() as (peer, _, _),
        ThreadPoolExecutor(1) as other,
        pytest.raises(zt.DeadlineExceeded),
        zt.timeout(0.05),
    ):
        upload_with_progress()


@pytest.mark.parametrize("burst", [1, 2, 5])
def test_output_is_written_although_the_expected_wait_does_not_follow(burst):
    arrived = queue.SimpleQueue()
    with connected() as (node, peer):
        node.handle_stream("store", lambda stream: [*map(arrived.put, stream)] and None)
        with peer.open_stream("store") as stream:
            for number in range(12):
                for _ in range(burst):
                    stream.send(b"%d" % number)
                if number % 3 < 2:
                    stream.acknowledged(stream.sent_count)
                for _ in range(burst):
                    assert arrived.get(timeout=HANG_SECONDS) == b"%d" % number
            stream.finish()
