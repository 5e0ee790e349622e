"""A server with many clients treats each as it would treat a single one."""

import subprocess
import sys
from functools import partial

import pytest

import ztransport as zt
from tests.support.backends import HANG_SECONDS, every_backend, open_node
from tests.support.waiting import until

CLIENTS = 200
"""With both ends on one event loop, these are enough for a drain to pause between its scans."""

pytestmark = pytest.mark.slow


@every_backend
async def test_a_client_that_disconnects_cancels_its_own_handlers_and_no_others(backend):
    started, cancelled, replies, released = [], [], {}, backend.Event()

    async def wait(message):
        started.append(message.payload)
        try:
            await released.wait()
        except backend.Cancelled:
            cancelled.append(int(message.payload))
            raise
        return message.payload

    async def call(number):
        replies[number] = await peers[number].request_many("wait", [b"%d" % number] * 2)

    async with open_node(backend) as server, open_node(backend, None) as client:
        server.handle("wait", wait)
        peers = [await client.connect(server.address, pooled=False) for _ in range(CLIENTS)]
        leaving = range(0, CLIENTS, 3)
        async with backend.tasks() as tasks:
            for number in range(CLIENTS):
                tasks.start(partial(call, number))
            await until(lambda: len(started) == 2 * CLIENTS)
            for number in leaving:
                await peers[number].aclose()
            await until(lambda: len(cancelled) == 2 * len(leaving))
            released.set()
    assert sorted(cancelled) == sorted([*leaving, *leaving])
    for number, (first, second) in replies.items():
        if number in leaving:
            assert isinstance(first, zt.Closed)
        else:
            assert first == second == b"%d" % number


@every_backend
async def test_a_drain_ends_after_the_last_of_many_clients_has_its_deferred_reply(backend):
    deferred, replies, drained = [], [], []

    async def call(peer):
        replies.append(await peer.request("later", b""))

    async def drain():
        drained.append(await server.drain(HANG_SECONDS / 2))

    async with open_node(backend) as server, open_node(backend, None) as client:
        server.handle("later", lambda message: deferred.append(message.defer()))
        peers = [await client.connect(server.address, pooled=False) for _ in range(CLIENTS)]
        async with backend.tasks() as tasks:
            for peer in peers:
                tasks.start(partial(call, peer))
            await until(lambda: len(deferred) == CLIENTS)
            tasks.start(drain)
            for reply in deferred:
                await backend.checkpoint()
                assert not drained
                reply.send(b"done")
    assert (replies, drained) == ([b"done"] * CLIENTS, [True])


GROWTH = """
import asyncio, mmap, pathlib, sys
import ztransport as zt

def resident():
    return int(pathlib.Path("/proc/self/statm").read_text().split()[1]) * mmap.PAGESIZE

async def main(clients, size):
    async with zt.open_node("127.0.0.1:0", cluster="c", node_id="n", tls=None) as node:
        node.handle("echo", lambda message: message.payload)
        peers = [await node.connect(node.address, pooled=False) for _ in range(clients)]
        await peers[0].request("echo", bytes(size))
        before = resident()
        for peer in peers:
            await peer.request("echo", bytes(size))
        print((resident() - before) // clients)

asyncio.run(main(*map(int, sys.argv[1:])))
"""


@pytest.mark.parametrize("size", [15_000, 300_000])
def test_a_connection_does_not_keep_the_memory_of_its_messages(size):
    # Only a new process has no freed memory that would hide the growth.
    command = [sys.executable, "-c", GROWTH, str(CLIENTS), str(size)]
    assert int(subprocess.check_output(command, timeout=HANG_SECONDS)) < 20_000
