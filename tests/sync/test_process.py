"""Signals, thread exit and process exit. Each test runs a separate program."""

import subprocess
import sys
import textwrap

import pytest

import ztransport.sync as zt
from tests.support.backends import HANG_SECONDS

pytestmark = pytest.mark.slow

HEAD = """
import atexit, multiprocessing, signal, socket, sys, threading, time

late = []  # These run after the package's own exit handlers.
atexit.register(lambda: [function() for function in late])

import ztransport.sync as zt

def interrupt_after(name):
    '''Raise in this thread when the built-in ``name`` next returns, as a signal handler may.'''
    def profile(_frame, event, function):
        if event == "c_return" and function.__name__ == name:
            raise KeyboardInterrupt
    sys.setprofile(profile)

def open_node():
    return zt.open_node(None, cluster="c", node_id="client", tls=None)
"""


@pytest.fixture
def server():
    with zt.open_node("127.0.0.1:0", cluster="c", node_id="server", tls=None) as node:
        node.handle("echo", lambda message: message.payload)
        node.handle("hang", lambda message: kept.append(message.defer()))
        kept = []
        yield node


@pytest.fixture
def run(server, tmp_path):
    def run(program, *arguments):
        (path := tmp_path / "program.py").write_text(HEAD + textwrap.dedent(program))
        command = [sys.executable, path, server.address, *arguments]
        ran = subprocess.run(command, capture_output=True, text=True, timeout=HANG_SECONDS)
        assert (ran.returncode, ran.stderr) == (0, "")
        return ran.stdout

    return run


@pytest.mark.parametrize("callers", [0, 3])
def test_a_signal_in_another_thread_interrupts_every_wait_of_the_main_thread(run, callers):
    """Another thread receives the signal, so the main thread's wait gets no EINTR.

    The same happens when a signal arrives between two system calls of the main thread.
    """
    program = """
        signal.signal(signal.SIGINT, signal.default_int_handler)
        node = open_node()
        peer = node.connect(sys.argv[1])
        own, shared = node.subscribe("own"), node.subscribe("shared")
        is_over = False

        def call():
            time.sleep(0.05)
            while not is_over:
                peer.request("echo", b"")
                time.sleep(0.001)

        threads = [threading.Thread(target=call) for _ in range(int(sys.argv[2]))]
        threads.append(threading.Thread(target=next, args=(shared, None)))
        for thread in threads:
            thread.start()
        waits = {
            "read": lambda: next(own),
            "request": lambda: peer.request("hang", b"", timeout=None),
            "loop": peer.wait_closed,
            "turn": lambda: next(shared),
        }
        for name, wait in waits.items():
            try:
                threading.Timer(0.15, signal.raise_signal, [signal.SIGINT]).start()
                wait()
            except KeyboardInterrupt:
                print(name)
        is_over = True
        shared.close()
        for thread in threads:
            thread.join()
    """
    assert run(program, str(callers)).split() == ["read", "request", "loop", "turn"]


def test_a_read_that_is_interrupted_as_it_takes_its_turn_blocks_no_other_reader(run):
    program = """
        node = zt.open_node("127.0.0.1:0", cluster="c", node_id="n", tls=None)
        events, peer = node.subscribe("events"), node.connect(node.address)
        try:
            interrupt_after("acquire")
            next(events)
        except KeyboardInterrupt:
            pass

        def send_once_waiting(_frame, event, function):
            if event == "c_call" and function.__name__ == "acquire":
                sys.setprofile(None)
                peer.send("events", b"read")

        def read():
            sys.setprofile(send_once_waiting)
            print(next(events).payload.decode())

        (reader := threading.Thread(target=read)).start()
        reader.join()
        peer.close()  # At exit it would redial its own node, and warn.
    """
    assert run(program) == "read\n"


def test_a_call_that_is_interrupted_as_it_wakes_the_loop_is_cancelled(run):
    program = """
        node = zt.open_node("127.0.0.1:0", cluster="c", node_id="n", tls=None)

        @node.handle_stream("echo")
        def echo(stream):
            stream.send_parts(stream.receive_parts())

        with node.connect(node.address) as peer, peer.open_stream("echo") as stream:
            try:
                interrupt_after("send")
                stream.receive_parts(allocate=lambda size: bytearray(size))  # This uses the loop.
            except KeyboardInterrupt:
                stream.send_parts([b"kept"])
            stream.finish()
            print(stream.receive_parts()[0].decode())
            stream.acknowledge(1)
    """
    assert run(program) == "kept\n"


def test_host_names_resolve_after_the_main_thread_has_ended(run):
    program = """
        def work():
            threading.main_thread().join()
            with open_node() as node:
                peer = node.connect(sys.argv[1].replace("127.0.0.1", "localhost"))
                print(peer.request("echo", b"answered").decode())

        threading.Thread(target=work).start()
    """
    assert run(program) == "answered\n"


@pytest.mark.parametrize("sender", ["main", "thread"])
@pytest.mark.parametrize("method", ["fork", "forkserver", "spawn"])
def test_a_multiprocessing_child_delivers_its_last_messages(run, server, method, sender):
    program = """
        def send(peer):
            for number in range(500):
                peer.send("events", b"%d" % number)

        def send_last(peer):
            threading.main_thread().join()
            send(peer)

        def child(address, sender):
            peer = open_node().connect(address)
            if sender == "main":
                send(peer)
            else:
                threading.Thread(target=send_last, args=(peer,)).start()

        if __name__ == "__main__":
            context = multiprocessing.get_context(sys.argv[3])
            process = context.Process(target=child, args=sys.argv[1:3])
            process.start()
            process.join()
            sys.exit(process.exitcode)
    """
    with server.subscribe("events") as events, zt.timeout(HANG_SECONDS):
        run(program, sender, method)
        assert [int(next(events).payload) for _ in range(500)] == list(range(500))


def test_a_forked_child_with_a_thread_exits_although_its_parent_has_a_node_too(run):
    program = """
        def send_last(peer):
            threading.main_thread().join()
            print(peer.request("echo", b"answered", timeout=None).decode(), flush=True)

        def child():
            threading.Thread(target=send_last, args=(open_node().connect(sys.argv[1]),)).start()

        import multiprocessing.util, warnings

        warnings.simplefilter("ignore", DeprecationWarning)  # The parent forks with threads.
        node = open_node()
        process = multiprocessing.get_context("fork").Process(target=child, daemon=True)
        process.start()
        process.join()
        sys.exit(process.exitcode)
    """
    assert run(program) == "answered\n"


def test_a_forked_worker_does_not_inherit_a_timeout_block(run):
    program = """
        def child():
            with open_node() as node:
                print(node.connect(sys.argv[1]).request("echo", b"answered", timeout=None).decode())

        with zt.timeout(0):
            (process := multiprocessing.get_context("fork").Process(target=child)).start()
        process.join()
        sys.exit(process.exitcode)
    """
    assert run(program) == "answered\n"


def test_no_deadline_outlasts_a_timeout_block_wherever_a_signal_interrupts_it(run):
    program = """
        import itertools
        from ztransport.sync._loop import OwnTimeout, time_left

        def interrupt_at(step):
            steps = itertools.count()

            def profile(_frame, event, _function):
                if event in {"call", "c_return"} and next(steps) == step:
                    raise KeyboardInterrupt

            sys.setprofile(profile)

        for step in itertools.count():
            try:
                interrupt_at(step)
                with zt.timeout(600), zt.timeout(60), OwnTimeout(None):
                    pass
                sys.setprofile(None)
                break
            except KeyboardInterrupt:
                pass
            assert time_left() is None, step
        print(step > 0)
    """
    assert run(program) == "True\n"


@pytest.mark.parametrize(
    ("closer", "printed"), [("thread", "finished\n"), ("SIGTERM", "finished\n"), ("SIGINT", "")]
)
def test_exit_waits_for_a_close_in_progress_unless_ctrl_c_has_interrupted_it(run, closer, printed):
    program = """
        signal.signal(signal.SIGTERM, lambda *_: sys.exit())
        signal.signal(signal.SIGINT, signal.default_int_handler)
        closer, (started, draining, exiting) = sys.argv[2], (threading.Event() for _ in range(3))
        atexit.register(exiting.set)
        node = zt.open_node("127.0.0.1:0", cluster="c", node_id="n", tls=None, drain_timeout=600)

        @node.handle_stream("work")
        def work(stream):
            started.set()
            stream.wait_draining()
            draining.set()
            if closer != "thread":
                signal.raise_signal(signal.Signals[closer])
            exiting.wait()
            time.sleep(600 if closer == "SIGINT" else 0.3)
            print("finished")

        stream = node.connect(node.address, pooled=False).open_stream("work")
        stream.finish()
        started.wait()
        if closer == "thread":
            threading.Thread(target=node.close, daemon=True).start()
            draining.wait()
        else:
            try:
                node.close()
            except KeyboardInterrupt:
                pass
    """
    assert run(program, closer) == printed


def test_a_late_exit_handler_may_wait_for_a_thread_whose_call_began_before_the_exit(run):
    program = """
        resolving, resume = threading.Event(), threading.Event()

        def getaddrinfo(*_):
            resolving.set()
            resume.wait()
            raise socket.gaierror(socket.EAI_NONAME, "unknown")

        def work():
            try:
                zt.open_node("localhost:0", cluster="c", node_id="n", tls=None)
            except zt.Error:
                print("ended")

        socket.getaddrinfo = getaddrinfo
        (thread := threading.Thread(target=work, daemon=True)).start()
        resolving.wait()
        late += [resume.set, thread.join]
    """
    assert run(program) == "ended\n"


@pytest.mark.skipif(sys.version_info[:2] == (3, 12), reason="it starts no threads at exit")
def test_a_late_exit_handler_may_open_a_node_whose_messages_are_delivered(run, server):
    program = """
        def send(payload):
            open_node().connect(sys.argv[1]).send("events", payload)

        send(b"first")
        late.append(lambda: send(b"last"))
    """
    with server.subscribe("events") as events, zt.timeout(HANG_SECONDS):
        run(program)
        assert {next(events).payload for _ in range(2)} == {b"first", b"last"}


def test_the_finalizer_of_a_global_may_close_what_the_exit_has_closed(run):
    program = """
        class Client:
            def __init__(self):
                node = open_node()
                peer, group = node.connect(sys.argv[1]), zt.open_group(node, [sys.argv[1]])
                self.opened = [peer.open_stream("s"), node.subscribe("s"), group, peer, node]

            def __del__(self):
                for each in self.opened:
                    each.close()
                    each.__exit__(None, None, None)
                print("closed")

        client = Client()
    """
    assert run(program) == "closed\n"


def test_a_sender_logs_messages_left_unconfirmed_by_a_lost_connection(caplog):
    program = """
import time, ztransport as zt, trio
async def main():
    async with zt.open_node("127.0.0.1:0", cluster="c", node_id="receiver", tls=None) as node:
        node.handle("hang", lambda _: print(flush=True) or time.sleep(60))
        print(node.address, flush=True)
        await trio.sleep(60)
trio.run(main)
"""
    command = [sys.executable, "-c", program]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as receiver:
        try:
            with zt.open_node(None, cluster="c", node_id="sender", tls=None) as node:
                peer = node.connect(receiver.stdout.readline().strip())
                peer.send_many("hang", [b""] * 7)
                receiver.stdout.readline()
                receiver.kill()
        finally:
            receiver.kill()
    assert "sender: 7 one-way messages may be lost" in caplog.text


@pytest.mark.parametrize("cause", ["sys.exit", "stop", "break_selector"])
def test_callers_get_an_error_when_the_loop_dies_and_can_open_another_node(run, cause):
    program = f"""
        import logging
        from concurrent.futures import ThreadPoolExecutor

        logging.basicConfig(stream=sys.stdout)
        node = zt.open_node("127.0.0.1:0", cluster="c", node_id="n", tls=None)
        node.handle_stream("idle", lambda _: threading.Event().wait())
        node.handle("echo", lambda message: message.payload)
        zt.open_cluster(node, sealing="none")
        peer, own = node.connect(sys.argv[1]), node.connect(node.address)
        events, stream = node.subscribe("events"), own.open_stream("idle").__enter__()
        own.request("echo", b"")
        loop = node._loop._loop
        stop = loop.stop

        def break_selector():
            loop._selector.select = None

        waits = [events.__next__, events.__next__, stream.__next__, peer.wait_closed]
        waits.append(lambda: peer.request("hang", b"", timeout=None))
        with ThreadPoolExecutor(len(waits)) as pool:
            calls = [pool.submit(wait) for wait in waits]
            while not peer.statistics().requests_in_flight:
                pass
            loop.call_soon_threadsafe({cause})
            calls[-1].exception()
            calls += [pool.submit(wait) for wait in [*waits, lambda: peer.send("echo", b"")]]
        errors = [call.exception() for call in calls]
        assert all(isinstance(error, zt.Closed) for error in errors), errors
        node.close()
        assert open_node().connect(sys.argv[1]).request("echo", b"again") == b"again"
    """
    assert "the background loop has died" in run(program)


SLOW_THREAD_START = """
from ztransport._base import interpreter
from ztransport._backends.threads import start_thread

def start_late(thread, start=threading.Thread.start):
    time.sleep(0.1)
    start(thread)
    print("started", flush=True)

threading.Thread.start = start_late
interpreter.BARE_THREADS_SECONDS = 3_600
"""


@pytest.mark.parametrize("when", ["begin()", "late.append(begin)"])
def test_the_interpreter_finalizes_only_after_the_librarys_threads_have_started(run, when):
    program = f"begin = lambda: start_thread(lambda: None, 'ztransport-resolver')\n{when}"
    if when != "begin()" and sys.version_info[:2] == (3, 12):
        pytest.skip("Python 3.12 starts no thread in an exit handler")
    assert run(SLOW_THREAD_START + program) == "started\n"


def test_a_forked_child_does_not_wait_at_exit_for_a_thread_that_its_parent_starts(run):
    program = """
import os, warnings
warnings.simplefilter("ignore", DeprecationWarning)  # of a fork beside threads
start_thread(lambda: None, "ztransport-resolver")
if os.fork():
    assert os.wait()[1] == 0
"""
    assert run(SLOW_THREAD_START + program) == "started\n"
