"""Three replicas under load. One is killed, one restarted gracefully, and one frozen.

Each replica serves the same work with ztransport, grpcio and, if it is installed, NATS. Every
client makes 200 calls a second with a timeout of one second; every second call is idempotent.
"""

import asyncio
import importlib.metadata
import importlib.util
import json
import os
import shutil
import signal
import subprocess
import tempfile
from collections import Counter, defaultdict
from contextlib import AsyncExitStack, ExitStack, suppress
from pathlib import Path

import grpc

import ztransport as zt
from tests.support import children
from tests.support.addresses import free_port
from tests.support.checks import markdown

CALLS_PER_SECOND, TIMEOUT, WORK_SECONDS = 200, 1.0, 0.01
STEADY_SECONDS, OUTAGE_SECONDS, RECOVERY_SECONDS = 3, 6, 3
FAULTS = {"kill": signal.SIGKILL, "restart": signal.SIGTERM, "freeze": signal.SIGSTOP}
FAILED_SHARE_MAX, IMBALANCE_MAX = 0.002, 0.2
SETTINGS = {"cluster": "failover", "tls": None, "idle": "sleep"}

GRPC_CONFIG = {
    "loadBalancingConfig": [{"round_robin": {}}],
    "methodConfig": [
        {
            "name": [{"service": "Store", "method": "get"}],
            "retryPolicy": {
                "maxAttempts": 3,
                "initialBackoff": "0.01s",
                "maxBackoff": "0.1s",
                "backoffMultiplier": 2,
                "retryableStatusCodes": ["UNAVAILABLE"],
            },
        }
    ],
}


def free_address():
    return f"127.0.0.1:{free_port()}"


async def serve_grpc(stack, address, work):
    async def handler(payload, _context):
        return await work(payload)

    methods = dict.fromkeys(("get", "add"), grpc.unary_unary_rpc_method_handler(handler))
    server = grpc.aio.server(handlers=[grpc.method_handlers_generic_handler("Store", methods)])
    server.add_insecure_port(address)
    await server.start()
    stack.push_async_callback(server.stop, 5)


async def serve_nats(stack, address, work):
    bus, running = await importlib.import_module("nats").connect(address), set()

    async def reply(message):
        await message.respond(await work(message.data))

    async def on_message(message):
        running.add(task := asyncio.create_task(reply(message)))
        task.add_done_callback(running.discard)

    subscription = await bus.subscribe("store.*", queue="store", cb=on_message)
    await bus.flush()
    stack.push_async_callback(bus.drain)
    stack.push_async_callback(lambda: asyncio.gather(*running))
    stack.push_async_callback(subscription.drain)


def serve(pipe, name, addresses, journal):
    """Run one replica. It journals each non-idempotent call, so that a repeated one is detected."""
    descriptor = os.open(journal, os.O_WRONLY | os.O_APPEND)

    async def work(payload):
        if payload.startswith(b"add"):
            os.write(descriptor, payload + b"\n")
        await asyncio.sleep(WORK_SECONDS)
        return name.encode()

    async def handler(message):
        return await work(message.payload)

    async def main():
        stop = asyncio.Event()
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)
        async with AsyncExitStack() as stack:
            opening = zt.open_node(addresses["zt"], node_id=name, **SETTINGS)
            node = await stack.enter_async_context(opening)
            node.handle_prefix("store.", handler)
            await serve_grpc(stack, addresses["grpc"], work)
            if addresses["nats"]:
                await serve_nats(stack, addresses["nats"], work)
            pipe.send("ready")
            await asyncio.wait_for(stop.wait(), 300)

    asyncio.run(main())


async def open_clients(stack, replicas):
    """Open each kind of client. Return its ``call(method, payload)`` function by its name."""
    enter = stack.enter_async_context
    node = await enter(zt.open_node(None, node_id="client", **SETTINGS))
    plain, keyed = [await enter(zt.open_group(node, [r["zt"] for r in replicas])) for _ in "12"]
    options = [("grpc.service_config", json.dumps(GRPC_CONFIG)), ("grpc.enable_http_proxy", 0)]
    target = "ipv4:" + ",".join(each["grpc"] for each in replicas)
    channel = await enter(grpc.aio.insecure_channel(target, options))

    def through(group, method, payload, key):
        is_read = method == "get"
        return group.request(
            f"store.{method}", payload, key=key, idempotent=is_read, timeout=TIMEOUT
        )

    clients = {
        "group": lambda method, payload: through(plain, method, payload, None),
        "group, key": lambda method, payload: through(keyed, method, payload, payload),
        "grpcio": lambda method, data: channel.unary_unary(f"/Store/{method}")(
            data, timeout=TIMEOUT
        ),
    }
    if address := replicas[0]["nats"]:
        bus = await importlib.import_module("nats").connect(address)
        stack.push_async_callback(bus.close)

        async def request(method, payload):
            return (await bus.request(f"store.{method}", payload, timeout=TIMEOUT)).data

        clients["nats-py"] = request
    return clients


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
        with suppress(Exception):
            outcome = await self.clients[name](method, f"{method}/{name}/{number}".encode())
        counted[outcome] += 1


async def disturb(stack, replicas, journal):
    def start(number):
        return children.start(stack, serve, f"r{number}", replicas[number], journal)[0]

    processes = [start(number) for number in range(3)]
    async with AsyncExitStack() as clients, asyncio.TaskGroup() as tasks:
        load = Load(await open_clients(clients, replicas))
        tasks.create_task(load.run())
        await asyncio.sleep(1)
        load.phase = "steady"
        await asyncio.sleep(STEADY_SECONDS)
        for number, (load.phase, fault) in enumerate(FAULTS.items()):
            await asyncio.sleep(0.2)
            os.kill(processes[number].pid, fault)
            await asyncio.sleep(OUTAGE_SECONDS)
            if fault == signal.SIGSTOP:
                os.kill(processes[number].pid, signal.SIGCONT)
            else:
                await asyncio.to_thread(start, number)
            await asyncio.sleep(RECOVERY_SECONDS)
        load.phase = "recovered"
        await asyncio.sleep(STEADY_SECONDS)
        load.phase = "end"
    return load


def start_nats(stack):
    if not (shutil.which("nats-server") and importlib.util.find_spec("nats")):
        print("nats-server or nats-py is missing: NATS is left out")
        return None
    host, port = (address := free_address()).split(":")
    command = ["nats-server", "--addr", host, "--port", port]
    server = stack.enter_context(subprocess.Popen(command, stderr=subprocess.DEVNULL))
    stack.callback(server.kill)
    return f"nats://{address}"


def imbalance(counted):
    """Return the largest relative deviation of a replica's share of the calls from one third."""
    shares = [counted[b"r%d" % number] for number in range(3)]
    return max(abs(3 * share / sum(shares) - 1) for share in shares)


def versions(has_nats):
    found = f"grpcio {grpc.__version__}"
    if not has_nats:
        return found
    server = subprocess.check_output(["nats-server", "--version"], text=True).split("v")[-1].strip()
    return f"{found}, nats-py {importlib.metadata.version('nats-py')} and nats-server {server}"


def report(name, outcomes, journal, caption, checks):
    calls = sum(counted.total() for (client, _), counted in outcomes.items() if client == name)
    phases = ("start", "steady", *FAULTS, "recovered")
    failed = {phase: outcomes[name, phase]["failed"] for phase in phases}
    twice = sum(count > 1 for line, count in journal.items() if line.split("/")[1] == name)
    uneven = max(imbalance(outcomes[name, phase]) for phase in ("steady", "recovered"))
    share = sum(failed.values()) / calls
    row = {"Client": name, "Calls": f"{calls:,}"}
    row |= {f"Failed: {fault}": failed[fault] for fault in FAULTS}
    row |= {"Failed in all": f"{100 * share:.2f} %", "Ran twice": twice}
    row |= {"Imbalance": f"{100 * uneven:.0f} %"}
    checks.table("failover", markdown([*row], [*row.values()]), caption, failed=failed)
    if name.startswith("group"):
        checks.exactly(f"{name}: calls that ran twice", twice, 0)
        checks.exactly(f"{name}: calls that failed in the graceful restart", failed["restart"], 0)
    if name == "group":
        checks.at_most(f"{name}: failed calls", 100 * share, 100 * FAILED_SHARE_MAX, "%")
        checks.at_most(f"{name}: imbalance", 100 * uneven, 100 * IMBALANCE_MAX, "%")


def check(checks):
    with ExitStack() as stack:
        journal = Path(stack.enter_context(tempfile.NamedTemporaryFile()).name)
        nats = start_nats(stack)
        replicas = [{"zt": free_address(), "grpc": free_address(), "nats": nats} for _ in range(3)]
        load = asyncio.run(disturb(stack, replicas, journal))
        lines = Counter(journal.read_text().splitlines())
    caption = f"One run, with {versions(bool(nats))}."
    for name in load.clients:
        report(name, load.outcomes, lines, caption, checks)
