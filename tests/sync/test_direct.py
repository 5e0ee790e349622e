"""Ordering, flow control and signals when threads call the engine directly, not via the loop."""

import contextvars
import os
import queue
import signal
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

import ztransport.sync as zt
from tests.support.backends import HANG_SECONDS
from tests.support.blocking import connected, logging_to

CALLER = contextvars.ContextVar("caller", default=b"nobody")


class Interrupted(BaseException):
    pass


def client():
    return zt.open_node(None, cluster="c", node_id="client", tls=None)


@contextmanager
def on_signal(handler):
    former = signal.signal(signal.SIGUSR1, lambda *_: handler())
    try:
        yield lambda: signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)
    finally:
        signal.signal(signal.SIGUSR1, former)


def test_sync_sends_block_when_credit_is_exhausted():
    with connected(limits=zt.Limits(subject_window_count=256)) as (node, peer):
        events = node.subscribe("events")
        for number in range(256):
            peer.send("events", b"%d" % number)
        with pytest.raises(zt.WouldBlock):
            peer.send_nowait("events", b"never")
        with pytest.raises(zt.DeadlineExceeded), zt.timeout(0.01):
            peer.send("events", b"never")
        assert [int(next(events).payload) for _ in range(256)] == list(range(256))
        peer.send("events", b"last")
        assert next(events).payload == b"last"


def test_sends_and_requests_keep_their_order():
    seen = []
    with connected(handler_threads=1) as (node, peer):
        node.handle("note", lambda message: seen.append(int(message.payload)))
        for number in range(1, 1_001):
            (peer.send if number % 10 else peer.request)("note", b"%d" % number)
    assert seen == list(range(1, 1_001))


def test_a_burst_of_sends_is_flushed_without_a_further_call():
    arrived = queue.SimpleQueue()
    with connected() as (node, peer):
        node.handle("events", arrived.put)
        for number in range(100):
            peer.send("events", b"%d" % number)
        numbers = {int(arrived.get(timeout=HANG_SECONDS).payload) for _ in range(100)}
        assert numbers == set(range(100))


@pytest.mark.parametrize("closed", ["peer", "node"])
def test_closing_a_peer_or_node_flushes_its_sent_messages(closed):
    with connected() as (node, _), client() as sender:
        events, peer = node.subscribe("events"), sender.connect(node.address)
        for number in range(1_000):
            peer.send("events", b"%d" % number)
        (peer if closed == "peer" else sender).close()
        assert [int(next(events).payload) for _ in range(1_000)] == list(range(1_000))
        with pytest.raises(zt.Closed):
            peer.send("events", b"late")


RECEIVER = """
import sys
import ztransport.sync as zt
node = zt.open_node("127.0.0.1:0", cluster="c", node_id="n", tls=None)
print(node.address, flush=True)
sys.stdin.read()
"""


@pytest.mark.slow
def test_drain_returns_false_for_sends_that_a_killed_receiver_never_confirmed():
    command = [sys.executable, "-c", RECEIVER]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen(command, **pipes) as receiver, client() as node:
        try:
            peer = node.connect(receiver.stdout.readline().strip())
            receiver.send_signal(signal.SIGSTOP)
            os.waitpid(receiver.pid, os.WUNTRACED)
            for _ in range(3):
                peer.send("events", b"")
        finally:
            receiver.kill()
        assert not node.drain()
        assert node.statistics().unconfirmed == 3


def test_each_handler_call_in_a_thread_has_its_own_context():
    def swap(message):
        before = CALLER.get()
        CALLER.set(message.payload)
        return before

    token = CALLER.set(b"opener")
    with connected(handler_threads=1) as (node, peer):
        CALLER.reset(token)
        node.handle("swap", swap)
        assert [peer.request("swap", b"caller") for _ in range(3)] == 3 * [b"opener"]


def test_a_call_that_times_out_before_it_gets_a_thread_never_runs():
    began, resume, ran = threading.Event(), threading.Event(), []
    limits = zt.Limits(request_window_count=64)
    with connected(handler_threads=1, limits=limits) as (node, peer), ThreadPoolExecutor() as pool:
        node.handle("block", lambda _: began.set() or (resume.wait(HANG_SECONDS) and b""))
        node.handle("note", lambda message: ran.append(message.payload))
        blocked = pool.submit(peer.request, "block", b"", timeout=None)
        assert began.wait(HANG_SECONDS)
        for _ in range(3):
            late = peer.request_many("note", 63 * [b"late"], timeout=0.05)
            assert {type(reply) for reply in late} == {zt.DeadlineExceeded}
        # The NoHandler reply comes after the server has seen the cancellations. It can arrive only
        # if the timed-out requests have freed their slots in the request window.
        with pytest.raises(zt.NoHandler):
            peer.request("nothing", b"", timeout=None)
        resume.set()
        assert blocked.result(HANG_SECONDS) == b""
        peer.request("note", b"in time")
    assert ran == [b"in time"]


def test_a_long_wait_for_a_handler_thread_is_logged():
    lines, resume = queue.SimpleQueue(), threading.Event()
    with connected(handler_threads=1) as (node, peer), logging_to(lines.put):
        node.handle("block", lambda _: resume.wait(HANG_SECONDS) and None)
        peer.send_many("block", [b"", b""])
        assert "raise handler_threads" in lines.get(timeout=HANG_SECONDS)
        resume.set()


def test_a_request_that_arrives_before_its_handler_is_registered_runs_in_a_handler_thread():
    with connected() as (node, peer), ThreadPoolExecutor() as pool:
        early = pool.submit(peer.request, "where", b"")
        while not (early.done() or peer.statistics().requests_in_flight):
            pass
        node.handle("where", lambda _: threading.current_thread().name.encode())
        assert early.result(HANG_SECONDS) == b"ztransport-handler"


def test_a_signal_handler_may_send_a_request_while_its_thread_waits_for_one():
    nested = queue.SimpleQueue()
    with (
        connected() as (node, peer),
        on_signal(lambda: nested.put(peer.request("echo", b"in"))) as interrupt,
    ):

        def outer(_):
            # Repeat the signal, because Python delays the handler of a signal that arrives just
            # before the main thread starts to wait.
            while True:
                interrupt()
                with suppress(queue.Empty):
                    return nested.get(timeout=0.2)

        node.handle("echo", lambda message: message.payload)
        node.handle("outer", outer)
        assert peer.request("outer", b"") == b"in"


@pytest.mark.slow
def test_a_signal_in_the_thread_that_polls_the_sockets_loses_no_reply_for_other_threads():
    is_armed, over = False, threading.Event()

    def raise_once():
        nonlocal is_armed
        if is_armed:
            is_armed = False
            raise Interrupted

    with (
        connected() as (node, peer),
        ThreadPoolExecutor() as pool,
        on_signal(raise_once) as interrupt,
    ):
        node.handle("echo", lambda message: message.payload)
        payloads = [b"%d" % number for number in range(500)]

        def keep_interrupting():
            while not over.wait(0.0005):
                interrupt()

        interrupting = pool.submit(keep_interrupting)
        calls = [pool.submit(lambda: [peer.request("echo", p) for p in payloads]) for _ in range(2)]
        try:
            while not all(call.done() for call in calls):
                with suppress(Interrupted):
                    is_armed = True
                    assert peer.request("echo", b"main") == b"main"
                    is_armed = False
        finally:
            over.set()
            interrupting.result()
        assert [call.result() for call in calls] == [payloads, payloads]


def test_an_idle_sync_node_uses_almost_no_cpu():
    def switches():
        (loop,) = (thread for thread in threading.enumerate() if thread.name == "ztransport")
        status = Path(f"/proc/self/task/{loop.native_id}/status").read_text()
        return int(status.partition("\nvoluntary_ctxt_switches:")[2].split()[0])

    with connected() as (node, peer):
        node.handle("echo", lambda message: message.payload)
        peer.request("echo", b"")
        before, cpu = switches(), time.process_time()
        time.sleep(0.3)
        assert switches() - before < 20
        assert time.process_time() - cpu < 0.1


CLOSING = """
import threading
import ztransport.sync as zt

with zt.open_node("127.0.0.1:0", cluster="c", node_id="n", tls=None) as node:
    node.handle("echo", lambda message: message.payload)
    node.connect(node.address).request_many("echo", 8 * [b""])
    started = [thread for thread in threading.enumerate() if thread.is_alive()]
    threads = [thread for thread in started if thread.name == "ztransport-handler"]
assert threads
for thread in threads:
    thread.join()
"""


@pytest.mark.slow
def test_handler_threads_end_with_the_last_node():
    subprocess.run([sys.executable, "-c", CLOSING], check=True, timeout=HANG_SECONDS)
