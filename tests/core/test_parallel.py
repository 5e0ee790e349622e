"""One event loop in each of several threads. On a free-threaded Python they run in parallel."""

import gc
import os
import pkgutil
import queue
import subprocess
import sys
import threading
import time
from functools import partial

import pytest
from prometheus_client import CollectorRegistry

import ztransport as zt
import ztransport.sync
from tests.support.addresses import own_loopback
from tests.support.backends import BACKENDS, HANG_SECONDS, every_backend, open_node, pair
from tests.support.threads import IS_FREE_THREADED, in_parallel
from tests.support.tls import config
from tests.support.waiting import until
from ztransport.metrics import Collector

pytestmark = pytest.mark.slow

LARGE = bytes(100_000)
"""A payload large enough that the engine borrows it from Python instead of copying it."""


def run_program(program, *arguments):
    variables = {name: value for name, value in os.environ.items() if name != "PYTHON_GIL"}
    command = [sys.executable, "-W", "ignore::DeprecationWarning", "-c", program, *arguments]
    ran = subprocess.run(command, env=variables, capture_output=True, text=True, timeout=120)
    assert (ran.returncode, ran.stderr) == (0, "")
    return ran.stdout


@pytest.mark.skipif(not IS_FREE_THREADED, reason="this Python always has the GIL")
def test_no_import_turns_the_gil_on():
    names = [module.name for module in pkgutil.walk_packages(zt.__path__, "ztransport.")]
    # The servicer modules import grpcio, which re-enables the GIL.
    names = [name for name in names if "__main__" not in name and ".grpc._" not in name]
    names.remove("ztransport.sync._gevent")  # gevent has no wheel for this Python.
    assert "ztransport.edge.tokens" in names
    program = f"import sys, {', '.join(names)}; print(sys._is_gil_enabled())"
    assert run_program(program) == "False\n"


def test_event_loops_in_several_threads_share_a_port_and_one_tls_configuration(authority):
    host = own_loopback()
    tls = config(authority.issue([host]), trust=(authority.certificate_pem,))
    with zt.sync.open_node(f"{host}:0", cluster="c", node_id="n", tls=None) as reserving:
        address = reserving.address
    listening, over = threading.Barrier(len(BACKENDS) + 1), threading.Event()

    async def serve(backend):
        settings = {"cluster": "c", "node_id": backend.name, "tls": tls, "reuse_port": True}
        async with open_node(backend, address, **settings) as node:
            node.handle("echo", lambda message: message.payload)
            listening.wait(HANG_SECONDS)
            await until(over.is_set)

    def call():
        try:
            listening.wait(HANG_SECONDS)
            with zt.sync.open_node(None, cluster="c", node_id="client", tls=tls) as client:
                # SO_REUSEPORT spreads connections at random over the three servers. With 60
                # connections, the chance that a server gets none is 3 * (2/3) ** 60.
                peers = [client.connect(address, pooled=False) for _ in range(60)]
                for number, peer in enumerate(peers):
                    payloads = [b"%d %d" % (number, each) for each in range(20)] + [LARGE]
                    assert peer.request_many("echo", payloads) == payloads
                return {peer.node_id for peer in peers}
        finally:
            over.set()

    served, *_ = in_parallel(
        call, *(partial(backend.run, partial(serve, backend)) for backend in BACKENDS)
    )
    assert served == {backend.name for backend in BACKENDS}


def test_parallel_loops_work_while_another_thread_collects_garbage():
    ended = []

    async def fail(_message):
        raise zt.Rejected(7, "no")

    async def echo(stream):
        async for payload in stream:
            await stream.send(payload)

    async def use(backend):
        for _ in range(10):
            async with pair(backend) as (server, peer):
                server.handle("fail", fail)
                server.handle_stream("echo", echo)
                errors = await peer.request_many("fail", 20 * [LARGE])
                assert [error.code for error in errors] == 20 * [7]
                async with peer.open_stream("echo") as stream:
                    await stream.send(LARGE)
                    stream.finish()
                    assert [payload async for payload in stream] == [LARGE]

    def run(backend):
        try:
            backend.run(partial(use, backend))
        finally:
            ended.append(backend)

    def collect():
        while len(ended) < 2 * len(BACKENDS):
            gc.collect(0)
            time.sleep(0.05)

    in_parallel(collect, *(partial(run, backend) for backend in 2 * BACKENDS))


@every_backend
def test_a_deferred_reply_dropped_in_another_thread_fails_its_request(backend):
    replies, count = queue.SimpleQueue(), 500

    async def main():
        try:
            async with pair(backend) as (server, peer):
                server.handle("work", lambda message: replies.put(message.defer()))
                errors = await peer.request_many("work", count * [b""], timeout=None)
                assert {type(error) for error in errors} == {zt.HandlerFailure}
                assert server.statistics().unanswered == count
        finally:
            for _ in range(3):
                replies.put(None)

    def drop():
        while replies.get() is not None:
            pass

    in_parallel(partial(backend.run, main), drop, drop, drop)


@every_backend
def test_other_threads_may_read_peer_and_stream_properties_but_not_call_methods(backend):
    shared, over = queue.SimpleQueue(), threading.Event()

    async def main():
        try:
            async with pair(backend) as (server, peer):
                server.handle_stream("echo", lambda stream: stream.forward(stream))
                async with peer.open_stream("echo") as stream:
                    for _ in range(2):
                        shared.put((peer, stream))
                    for _ in range(100):
                        await stream.send(LARGE)
                        assert await anext(stream) == LARGE
        finally:
            over.set()

    def read():
        peer, stream = shared.get(timeout=HANG_SECONDS)
        sent = 0
        while not over.wait(0.0001):
            assert peer.node_id == "server"
            assert sent <= (sent := stream.sent_count)
            with pytest.raises(zt.WrongThread):
                peer.send_nowait("s", b"")

    in_parallel(partial(backend.run, main), read, read)


def test_one_metrics_collector_covers_nodes_of_several_loops(monkeypatch):
    monkeypatch.setattr("ztransport.metrics.SCRAPE_TIMEOUT_SECONDS", HANG_SECONDS)
    nodes, opened, over = [], threading.Barrier(len(BACKENDS)), threading.Event()
    registry, registered = CollectorRegistry(), threading.Event()

    async def serve(backend):
        async with open_node(backend, node_id=backend.name) as node:
            await node.connect(node.address)
            nodes.append(node)
            if opened.wait(HANG_SECONDS) == 0:
                registry.register(Collector(*nodes))
                registered.set()
            await until(over.is_set)

    def scrape():
        try:
            assert registered.wait(HANG_SECONDS)
            for backend in BACKENDS:
                assert registry.get_sample_value("ztransport_connections", {"node": backend.name})
        finally:
            over.set()

    in_parallel(scrape, *(partial(backend.run, partial(serve, backend)) for backend in BACKENDS))


BUSY_LOOPS = """
import asyncio, logging, os, threading, trio, ztransport as zt

logging.disable(logging.WARNING)  # A busy machine makes handlers slow.
started = threading.Barrier(3)

async def main():
    async with zt.open_node("127.0.0.1:0", cluster="c", node_id="n", tls=None) as node:
        node.handle("echo", lambda message: message.payload)
        peer = await node.connect(node.address)
        started.wait()
        while True:
            await peer.request_many("echo", 10 * [bytes(100_000)], timeout=None)

for run in (lambda: asyncio.run(main()), lambda: trio.run(main)):
    threading.Thread(target=run, daemon=True).start()
started.wait()
"""

FORKS = """
import psutil
for _ in range(30):
    if os.fork() == 0:
        os._exit(len(psutil.Process().net_connections("inet")))
    assert os.wait()[1] == 0
"""


def test_a_child_forked_while_loops_are_busy_inherits_no_socket():
    run_program(BUSY_LOOPS + FORKS)


def test_the_interpreter_exits_cleanly_while_loops_are_busy():
    for _ in range(3):
        run_program(BUSY_LOOPS)
