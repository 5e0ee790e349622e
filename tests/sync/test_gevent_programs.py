"""Signals, timeouts and threads under gevent. Each test runs a separate program."""

import subprocess
import sys
import textwrap

import pytest

from tests.support.waiting import HANG_SECONDS

pytestmark = pytest.mark.slow

HEAD = """
import gevent.monkey

gevent.monkey.patch_all()
import logging, os, signal, sys, threading
import ztransport.sync as zt

settings = {"drain_timeout": 1000, "handler_threads": 1, "stream_threads": 1}
node = zt.open_node("127.0.0.1:0", cluster="c", node_id="n", tls=None, **settings)
node.handle("echo", lambda message: message.payload)
peer = node.connect(node.address)
peer.request("echo", b"")

def kill(*_):
    os.kill(os.getpid(), signal.SIGTERM)

def kill_in(place):
    if place == "hub":
        gevent.get_hub().loop.run_callback(kill)
    elif place == "loop":
        node._loop.soon(kill)
    elif place == "log":
        logging.getLogger("ztransport").addFilter(kill)
        node._loop.soon(lambda: logging.getLogger("ztransport").warning("a line"))
    else:
        logging.disable()  # The interrupted handler fails.
        node.handle("kill", kill)
        node._loop.soon(lambda: peer._inner.send_nowait("kill", b""))
"""

PLACES = ["hub", "loop", "log", "handler"]


def run(program):
    pytest.importorskip("gevent")
    command = [sys.executable, "-c", HEAD + textwrap.dedent(program) + "node.close()"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=HANG_SECONDS)
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout.strip()


@pytest.mark.parametrize(
    ("place", "handler"),
    [
        *((place, "lambda *_: sys.exit()") for place in PLACES),
        ("handler", "signal.default_int_handler"),
        ("handler", "lambda number, _: [signal.signal(number, signal.SIG_DFL), 1 / 0]"),
    ],
)
def test_a_signal_reaches_the_main_greenlet_and_the_node_keeps_working(place, handler):
    program = f"""
        signal.signal(signal.SIGTERM, {handler})
        try:
            kill_in({place!r})
            peer.wait_closed()
        except (SystemExit, KeyboardInterrupt, ZeroDivisionError):
            print(peer.request("echo", b"alive").decode())
    """
    assert run(program) == "alive"


@pytest.mark.parametrize(
    "body",
    [
        "1 / 0",
        "del number, frame; 1 / 0",
        "frame = frame.f_back; sys.exit()",
        "frame = frame.f_back; 1 / 0",
        "number = signal.strsignal(number); sys.exit()",
        "number, frame = signal.Signals(number), None; sys.exit()",
        "signal.signal(number, signal.SIG_DFL); number = signal.Signals(number); sys.exit()",
        "signal.signal(number, signal.SIG_DFL); number = signal.Signals(number).name; sys.exit()",
    ],
)
def test_a_signal_handler_may_discard_or_rebind_its_arguments(body):
    program = f"""
        def stop(number, frame):
            {body}
        signal.signal(signal.SIGTERM, stop)
        try:
            kill_in("handler")
            peer.wait_closed()
        except (ZeroDivisionError, SystemExit):
            print("signalled")
    """
    assert run(program) == "signalled"


def test_a_request_handler_that_shares_code_with_a_signal_handler_fails_alone():
    program = """
        def logged(function):
            return lambda *arguments: function(*arguments)
        def reload(number, frame):
            raise ValueError
        logging.disable()
        signal.signal(signal.SIGTERM, logged(sys.exit))
        signal.signal(signal.SIGHUP, reload)
        node.handle("raise", logged(lambda _: 1 / 0))
        node.handle("exit", logged(lambda _: sys.exit()))
        node.handle("call", lambda _: reload(1, None))
        node.handle("inspect", lambda _: (lambda frame: 1 / 0)(sys._getframe()))
        for subject in "raise", "exit", "call", "inspect":
            try:
                peer.request(subject, b"")
            except zt.HandlerFailure:
                print(peer.request("echo", subject.encode()).decode())
    """
    assert run(program).split() == ["raise", "exit", "call", "inspect"]


def test_a_busy_program_gets_each_of_many_signals_and_still_drains():
    program = """
        logging.disable()
        signal.signal(signal.SIGALRM, lambda *_: sys.exit())
        for count in range(1, 501):
            try:
                signal.setitimer(signal.ITIMER_REAL, count * 3e-6)
                while True:
                    peer.request("echo", b"")
            except SystemExit:
                gevent.sleep(0)  # The hub must finish with one signal before the next.
        print(node.drain(1000))
    """
    assert run(program) == "True"


def test_a_handlers_own_exit_fails_only_its_request():
    program = """
        logging.disable()
        node.handle("exit", lambda _: sys.exit())
        print(type(peer.request_many("exit", [b""])[0]).__name__)
    """
    assert run(program) == "HandlerFailure"


@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize("closed", ["events", "node"])
def test_a_signal_handler_may_close(closed, place):
    program = f"""
        events = node.subscribe("events")
        signal.signal(signal.SIGTERM, lambda *_: {closed}.close())
        kill_in({place!r})
        print(list(events))
    """
    assert run(program) == "[]"


def test_a_signal_handler_in_the_hub_may_wait_only_if_gevent_has_registered_it():
    program = """
        import gevent.queue
        results = gevent.queue.Queue()

        def report(*_):
            try:
                results.put(peer.request("echo", b"served").decode())
            except zt.WrongThread:
                results.put("refused")

        for register in (signal.signal, gevent.signal_handler):
            register(signal.SIGTERM, report)
            kill_in("hub")
            print(results.get())
    """
    assert run(program).split() == ["refused", "served"]


def test_a_gevent_timeout_takes_no_message():
    program = """
        node.handle_stream("echo", lambda stream: [*map(stream.send, stream)] and None)
        events, stream = node.subscribe("events"), peer.open_stream("echo")
        publish = lambda payload: peer.send("events", payload)
        block = gevent.monkey.get_original("time", "sleep")

        def interrupt(reader):
            block(0.002)  # The loop takes the message meanwhile.
            reader.throw(gevent.Timeout())

        for send, read in [
            (stream.send, lambda: next(stream)),
            (stream.send, lambda: next(stream.batches())[0]),
            (publish, lambda: next(events).payload),
            (publish, lambda: next(events.batches())[0].payload),
            (publish, lambda: next(events.payloads())[0]),
        ]:
            for payload in (b"%d" % number for number in range(20)):
                send(payload)
                pending = gevent.get_hub().loop.run_callback(interrupt, gevent.getcurrent())
                try:
                    got = read()
                except gevent.Timeout:
                    got = read()
                pending.stop()
                assert got == payload
        stream.finish()
        print(list(stream))
    """
    assert run(program) == "[]"


def test_a_blocking_call_lets_other_greenlets_run():
    program = """
        others = [gevent.spawn(int)]
        for _ in range(200):
            node.peer_count
            others.append(gevent.spawn(int))
            assert others[-2].ready()
        print(gevent.get_hub().threadpool.apply(node.connect, [node.address]) == peer)
    """
    assert run(program) == "True"


def test_handlers_and_certificate_functions_run_in_the_programs_thread():
    program = """
        threads = []

        def note(result):
            threads.append(threading.get_native_id())
            return result

        tls = zt.TLSConfig(trust=[lambda: note("system")])
        zt.open_node(None, cluster="c", node_id="client", tls=tls).close()
        node.handle("note", lambda _: note(b""))
        node.connect(node.address.replace("127.0.0.1", "localhost")).request("note", b"")
        print(len(threads) > 1, set(threads) == {threading.get_native_id()})
    """
    assert run(program) == "True True"


def test_a_scrape_gets_the_loops_statistics_without_waiting_for_its_deadline():
    program = """
        import time
        from ztransport.metrics import _Reader

        reader = _Reader(node)
        for _ in range(20):
            reader.refresh()
            samples = reader.samples(time.monotonic() + 1000)
        print(len(samples) > 1)
    """
    assert run(program) == "True"


def test_greenlets_handle_one_senders_messages_in_turn():
    program = """
        def record(message):
            gevent.sleep(0.05 if message.payload == b"paid" else 0)
            print(message.payload.decode())

        with zt.open_node("127.0.0.1:0", cluster="c", node_id="shop", tls=None) as shop:
            shop.handle("orders", record)
            with node.connect(shop.address) as sender:
                sender.send_many("orders", [b"paid", b"shipped"])
    """
    assert run(program).split() == ["paid", "shipped"]
