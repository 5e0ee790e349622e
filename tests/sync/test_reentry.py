"""`ztransport.sync` from logging handlers and finalizers, and with all its threads busy."""

import logging
import queue
import threading
import weakref
from contextlib import ExitStack

import pytest

import ztransport.sync as zt
from tests.support.backends import HANG_SECONDS
from tests.support.blocking import connected, logging_to
from tests.support.waiting import block_until
from ztransport._base.log_filter import LOGGERS


def finalize_in_loop(node, finalizer):
    """Run ``finalizer`` from ``__del__`` in the loop's thread, as garbage collection may."""

    class Garbage:
        def __del__(self):
            assert threading.current_thread().name == "ztransport"
            finalizer()

    def forget():
        Garbage()  # Without the GIL, an object is finalized by the thread that created it.

    node._loop.call(forget)


def test_a_logging_handler_may_send_the_librarys_own_log_records():
    with connected() as (node, peer):
        lines = node.subscribe("log")
        node.handle("bug", lambda _: 1 / 0)
        with logging_to(lambda line: peer.send_nowait("log", line.encode())) as handler:
            with handler.lock, pytest.raises(zt.HandlerFailure):
                peer.request("bug", b"")
            assert next(lines).payload == b"the handler of 'bug' failed: ZeroDivisionError"


@pytest.mark.parametrize("name", LOGGERS)
def test_no_logger_of_the_library_runs_handlers_in_the_loops_thread(name):
    threads = queue.SimpleQueue()
    with connected() as (node, _), logging_to(lambda _: threads.put(threading.current_thread())):
        node._loop.call(lambda: logging.getLogger(name).warning("a line"))
        assert threads.get(timeout=HANG_SECONDS).name == "ztransport-log"


def test_sends_and_close_from_a_finalizer_run_in_order():
    with connected() as (node, peer):
        released, buffer = node.subscribe("released"), bytearray(b"1")

        def release():
            peer.send_nowait("released", buffer)
            buffer[:] = b"2"
            peer.send("released", buffer)
            peer.close()

        finalize_in_loop(node, release)
        assert [next(released).payload, next(released).payload] == [b"1", b"2"]
        peer.wait_closed()


def test_the_failed_call_of_a_finalizer_is_logged():
    lines = queue.SimpleQueue()
    with connected() as (node, peer), logging_to(lines.put):
        peer.close()
        finalize_in_loop(node, lambda: peer.send("released", b""))
        assert lines.get(timeout=HANG_SECONDS) == "a call from a finalizer failed"


def echo(stream):
    for payload in stream:
        stream.send(payload)


def test_idle_streams_block_neither_requests_nor_other_streams():
    with connected(handler_threads=1) as (node, peer), ExitStack() as streams:
        node.handle_stream("echo", echo)
        node.handle("health", lambda _: b"up")
        for _ in range(20):
            stream = streams.enter_context(peer.open_stream("echo"))
            stream.send(b"x")
            assert next(stream) == b"x"
        assert peer.request("health", b"") == b"up"


def test_a_long_wait_for_a_stream_thread_logs_the_stream_threads_setting():
    lines = queue.SimpleQueue()
    with connected(stream_threads=1) as (node, peer), logging_to(lines.put):
        node.handle_stream("echo", echo)
        with peer.open_stream("echo"), peer.open_stream("echo"):
            assert "raise stream_threads" in lines.get(timeout=HANG_SECONDS)


def test_a_finalizer_may_send_from_a_thread_that_is_starting(monkeypatch):
    register = threading.Thread._set_native_id  # A new thread calls it before `start` returns.
    first = threading.Lock()  # A later thread may start after the peer has closed.

    def finalize_and_register(thread):
        if thread.name == "ztransport-resolver" and first.acquire(blocking=False):
            peer.send("released", b"")
        register(thread)

    with connected() as (node, peer):
        released = node.subscribe("released")
        monkeypatch.setattr(threading.Thread, "_set_native_id", finalize_and_register)
        node.connect(node.address.replace("127.0.0.1", "localhost"))
        assert next(released).payload == b""


@pytest.mark.parametrize("gives_up", [False, True])
def test_a_stream_that_waited_for_a_thread_is_freed_when_it_ends(gives_up):
    with connected(stream_threads=1) as (node, peer):
        node.handle_stream("echo", echo)
        waiting = node._threads[zt.Stream]._waiting
        with peer.open_stream("echo") as first, peer.open_stream("echo") as second:
            block_until(lambda: waiting)
            (alive,) = map(weakref.ref, waiting)
            if gives_up:
                second.reset(zt.Overloaded())
            else:
                second.finish()
            first.finish()
        with peer.open_stream("echo") as third:
            third.finish()
            assert list(third) == []
        assert not waiting
        block_until(lambda: alive() is None)
