"""Three replicas under load. One is killed, one restarted gracefully, and one frozen.

Two groups, of which one gives keys, make 200 calls a second with a timeout of one second. Every
second call is idempotent.
"""

import asyncio
import os
import signal
import tempfile
from collections import Counter, defaultdict
from contextlib import AsyncExitStack, ExitStack, suppress
from pathlib import Path

import ztransport as zt
from tests.support import children
from tests.support.addresses import free_port

CALLS_PER_SECOND, TIMEOUT, WORK_SECONDS = 200, 1.0, 0.01
FAULTS = {"kill": signal.SIGKILL, "restart": signal.SIGTERM, "freeze": signal.SIGSTOP}
FAILED_SHARE_MAX, IMBALANCE_MAX = 0.002, 0.2
SETTINGS = {"cluster": "failover", "tls": None, "idle": "sleep"}


def serve(pipe, name, address, journal):
    """Run one replica. It journals each non-idempotent call, so that a repeated one is detected."""
    descriptor = os.open(journal, os.O_WRONLY | os.O_APPEND)

    async def work(message):
        if message.payload.startswith(b"add"):
            os.write(descriptor, message.payload + b"\n")
        await asyncio.sleep(WORK_SECONDS)
        return name.encode()

    async def main():
        stop = asyncio.Event()
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)
        async with zt.open_node(address, node_id=name, **SETTINGS) as node:
            node.handle_prefix("store.", work)
            pipe.send("ready")
            await asyncio.wait_for(stop.wait(), 300)

    asyncio.run(main())


async def open_clients(stack, replicas):
    """Open each kind of client. Return its ``call(method, payload)`` function by its name."""
    enter = stack.enter_async_context
    node = await enter(zt.open_node(None, node_id="client", **SETTINGS))
    plain = await enter(zt.open_group(node, replicas))
    keyed = await enter(zt.open_group(node, replicas))

    def through(group, method, payload, key):
        is_read = method == "get"
        return group.request(
            f"store.{method}", payload, key=key, idempotent=is_read, timeout=TIMEOUT
        )

    return {
        "group": lambda method, payload: through(plain, method, payload, None),
        "group, key": lambda method, payload: through(keyed, method, payload, payload),
    }


class Load:
    """An open-loop load: calls start on schedule, whether or not earlier ones have finished."""

    def __init__(self, clients):
        self.clients = clients
        self.phase = "start"
        self.outcomes = defaultdict(Counter)

    async def run(self):
        loop, number = asyncio.get_running_loop(), 0
        began = loop.time()
        async with asyncio.TaskGroup() as tasks:
            while self.phase != "end":
                number += 1
                for name in self.clients:
                    tasks.create_task(self.call(name, ("get", "add")[number % 2], number))
                await asyncio.sleep(began + number / CALLS_PER_SECOND - loop.time())

    async def call(self, name, method, number):
        counted, outcome = self.outcomes[name, self.phase], "failed"
        with suppress(zt.Error):
            outcome = await self.clients[name](method, f"{method}/{name}/{number}".encode())
        counted[outcome] += 1


async def disturb(stack, replicas, journal, seconds):
    """Cause each fault for twice the `seconds` of the steady phases around it."""

    def start(number):
        return children.start(stack, serve, f"r{number}", replicas[number], journal)[0]

    processes = [start(number) for number in range(3)]
    async with AsyncExitStack() as clients, asyncio.TaskGroup() as tasks:
        load = Load(await open_clients(clients, replicas))
        tasks.create_task(load.run())
        await asyncio.sleep(1)
        load.phase = "steady"
        await asyncio.sleep(seconds)
        for number, (load.phase, fault) in enumerate(FAULTS.items()):
            await asyncio.sleep(0.2)
            os.kill(processes[number].pid, fault)
            await asyncio.sleep(2 * seconds)
            if fault == signal.SIGSTOP:
                os.kill(processes[number].pid, signal.SIGCONT)
            else:
                await asyncio.to_thread(processes[number].join)
                await asyncio.to_thread(start, number)
            await asyncio.sleep(seconds)
        load.phase = "recovered"
        await asyncio.sleep(seconds)
        load.phase = "end"
    return load


def imbalance(counted):
    """Return the largest relative deviation of a replica's share of the calls from one third."""
    shares = [counted[b"r%d" % number] for number in range(3)]
    return max(abs(3 * share / max(1, sum(shares)) - 1) for share in shares)


def report(name, outcomes, journal, checks):
    calls = sum(counted.total() for (client, _), counted in outcomes.items() if client == name)
    phases = ("start", "steady", *FAULTS, "recovered")
    failed = {phase: outcomes[name, phase]["failed"] for phase in phases}
    twice = sum(count > 1 for line, count in journal.items() if line.split("/")[1] == name)
    checks.note(f"{name}: of {calls:,} calls, these failed: {failed}")
    checks.exactly(f"{name}: calls that ran twice", twice, 0)
    checks.at_most(f"{name}: timed out or failed in the restart", failed["restart"], 0, "calls")
    if name == "group":
        uneven = max(imbalance(outcomes[name, phase]) for phase in ("steady", "recovered"))
        share = sum(failed.values()) / calls
        checks.at_most(f"{name}: failed calls", 100 * share, 100 * FAILED_SHARE_MAX, "%")
        checks.at_most(f"{name}: imbalance", 100 * uneven, 100 * IMBALANCE_MAX, "%")


def check(seconds, checks):
    with ExitStack() as stack:
        journal = Path(stack.enter_context(tempfile.NamedTemporaryFile()).name)
        replicas = [f"127.0.0.1:{free_port()}" for _ in range(3)]
        load = asyncio.run(disturb(stack, replicas, journal, seconds))
        lines = Counter(journal.read_text().splitlines())
    for name in load.clients:
        report(name, load.outcomes, lines, checks)
