"""Groups against replica processes of examples/replicated_store.py that crash and freeze."""

import os
import signal
import subprocess
import sys
from contextlib import ExitStack

import pytest
import trio

import ztransport as zt
from tests.support import tree
from tests.support.waiting import until

pytestmark = pytest.mark.slow

COMMAND = [sys.executable, str(tree.ROOT / "examples/replicated_store.py")]


class Replicas:
    def __init__(self, stack):
        # All of 127.0.0.0/8 is loopback. An IP address derived from the pid is unique to this test
        # process, so its fixed ports are free.
        host = f"127.{os.getpid() // 250 % 250 + 1}.{os.getpid() % 250 + 1}.250"
        self.addresses = [f"{host}:{port}" for port in (9001, 9002, 9003)]
        self.options = {"env": {**os.environ, "REPLICAS": ",".join(self.addresses)}, "text": True}
        self.stack = stack
        self.processes = [self.start(number) for number in range(3)]

    def start(self, number):
        command = [*COMMAND, "serve", self.addresses[number]]
        process = subprocess.Popen(command, stdout=subprocess.PIPE, **self.options)
        self.stack.enter_context(process)
        self.stack.callback(process.kill)
        assert process.stdout.readline().startswith("serving")
        return process

    def kill(self, number):
        self.processes[number].kill()
        self.processes[number].wait()

    def run(self, *arguments):
        command = [*COMMAND, *arguments]
        ran = subprocess.run(command, capture_output=True, timeout=30, check=False, **self.options)
        return ran.stdout if ran.returncode == 0 else ran.stderr


@pytest.fixture
def replicas():
    with ExitStack() as stack:
        yield Replicas(stack)


def test_the_replicated_store_keeps_its_values_while_a_majority_runs(replicas):
    assert replicas.run("put", "colour", "red") == ""
    replicas.kill(0)
    assert replicas.run("put", "colour", "green") == ""
    replicas.start(0)
    replicas.kill(1)
    replicas.kill(2)
    assert "of the 2 nodes of the quorum" in replicas.run("get", "colour")
    replicas.start(1)
    assert replicas.run("get", "colour") == "green\n"


@pytest.mark.parametrize("bound", ["timeout", "cancellation"])
async def test_a_frozen_replica_gets_no_call_until_it_answers_a_probe(replicas, bound):
    async with (
        zt.open_node(None, cluster="store", node_id="test", tls=None) as node,
        zt.open_group(node, replicas.addresses) as group,
    ):

        def frozen():
            return group.statistics()[replicas.addresses[0]]

        await until(lambda: len(group.peers) == 3)
        replicas.processes[0].send_signal(signal.SIGSTOP)
        while frozen().state == "healthy":
            if bound == "timeout":
                await group.request("store.read", b"k", idempotent=True, timeout=2)
            else:
                with trio.move_on_after(0.05):
                    await group.request("store.read", b"k")
        calls = frozen().calls
        with trio.move_on_after(1.2):  # The replica's ejection period is 1 s.
            while True:
                await group.request("store.read", b"k")
        assert frozen().calls == calls
        replicas.processes[0].send_signal(signal.SIGCONT)
        while frozen().state != "healthy":
            await group.request("store.read", b"k")
