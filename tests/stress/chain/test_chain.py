"""Three services call each other in a chain. Each is restarted in turn, and no call notices."""

import asyncio
import itertools
import logging
from collections import Counter
from contextlib import AsyncExitStack, ExitStack

import pytest

import ztransport as zt
from tests.support import children
from tests.support.addresses import own_loopback
from tests.support.tiers import parts

SERVICES = ("back", "middle", "front")
REPLICAS = {"pooled_peers": 1, "groups": 2}
CALLERS = 16
CALLS_BETWEEN_RESTARTS = 200
WORK_SECONDS = 0.01
TIMEOUT_SECONDS = 60


def open_node(name):
    return zt.open_node(
        None, cluster="chain", node_id=name, tls=None, idle="sleep", drain_timeout=TIMEOUT_SECONDS
    )


async def connect(stack, node, addresses):
    """Return a pooled peer for one address, and a group for several."""
    if len(addresses) == 1:
        return await node.connect(addresses[0])
    return await stack.enter_async_context(zt.open_group(node, addresses))


def serve(pipe, name, address, backends):
    """Serve until the pipe has a message. Then send back the drain's result and the calls."""
    logging.disable(logging.WARNING)
    calls = []

    async def main():
        async with open_node(name) as node, AsyncExitStack() as stack:
            backend = backends and await connect(stack, node, backends)

            @node.handle("work")
            async def work(message):
                calls.append(message.payload)
                await asyncio.sleep(WORK_SECONDS)
                if backend:
                    return await backend.request("work", message.payload, timeout=TIMEOUT_SECONDS)
                return message.payload

            pipe.send(await node.listen(address))
            await asyncio.to_thread(pipe.recv)
            return await node.drain(TIMEOUT_SECONDS)

    pipe.send((asyncio.run(main()), calls))


class Replica:
    def __init__(self, processes, name, backends):
        self.processes, self.name, self.backends = processes, name, backends
        self.address, self.calls, self.drains = f"{own_loopback()}:0", [], []
        self.start()

    def start(self):
        arguments = self.name, self.address, self.backends
        _, self.pipe, self.address = children.start(self.processes, serve, *arguments)

    def stop(self):
        self.pipe.send("stop")
        assert self.pipe.poll(2 * TIMEOUT_SECONDS), f"{self.name} does not stop"
        is_drained, calls = self.pipe.recv()
        self.drains.append(is_drained)
        self.calls += calls


async def call_during_restarts(addresses, restarted):
    """Return each call's outcome, ``"answered"`` or its error."""
    outcomes, numbers, is_over = [], itertools.count(), False

    async def call():
        while not is_over:
            payload = b"%d" % next(numbers)
            try:
                reply = await front.request("work", payload, timeout=TIMEOUT_SECONDS)
                outcomes.append("answered" if reply == payload else "another's reply")
            except zt.Error as error:
                outcomes.append(f"{type(error).__name__}: {error.text}")

    async def some_calls():
        goal = len(outcomes) + CALLS_BETWEEN_RESTARTS
        while len(outcomes) < goal:  # noqa: ASYNC110
            await asyncio.sleep(0.05)

    async with open_node("client") as node, AsyncExitStack() as stack:
        front = await connect(stack, node, addresses)
        async with asyncio.TaskGroup() as tasks:
            for _ in range(CALLERS):
                tasks.create_task(call())
            await some_calls()
            for replica in restarted:
                await asyncio.to_thread(replica.stop)
                await asyncio.to_thread(replica.start)
                await some_calls()
            is_over = True
    return outcomes


@pytest.mark.sample("pooled_peers")
@pytest.mark.parametrize("callers", parts(REPLICAS))
@pytest.mark.usefixtures("without_logging")
def test_restarting_each_service_of_a_chain_fails_no_call_and_repeats_none(callers, checks, scale):
    count = REPLICAS[callers]
    with ExitStack() as processes:
        replicas, addresses = [], []
        for name in SERVICES:
            replicas += [Replica(processes, name, addresses) for _ in range(count)]
            addresses = [replica.address for replica in replicas[-count:]]
        restarted = replicas * scale(1, 3)
        outcomes = Counter(asyncio.run(call_during_restarts(addresses, restarted)))
        for replica in reversed(replicas):
            replica.stop()
    answered = outcomes.pop("answered", 0)
    checks.note(f"{len(restarted)} restarts, {answered} calls answered")
    checks.exactly("failed calls", dict(outcomes), {})
    checks.exactly("drains that were cut short", sum(r.drains.count(False) for r in replicas), 0)
    for name in SERVICES:
        runs = Counter(call for each in replicas if each.name == name for call in each.calls)
        checks.exactly(f"calls that ran at {name}", len(runs), answered)
        checks.exactly(f"calls that ran twice at {name}", runs.total() - len(runs), 0)
