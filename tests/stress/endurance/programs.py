"""The processes of the soak: ``python -m tests.stress.endurance.programs FOLDER NAME [COMMAND…]``.

With a command, it is that ready-made server. Each process appends its records to ``NAME.jsonl``.
"""

import itertools
import json
import logging
import os
import sys
import threading
import time
from pathlib import Path

import anyio
import psutil

import ztransport as zt
from tests.support.heap import Heap, drop_cancelled_timers
from ztransport import cli
from ztransport.pubsub import publish, subscribe
from ztransport.testing import crash

PARTITIONS = 4
SERVICES = ("trio", "asyncio")
PATIENCE_SECONDS = 60


class Program:
    """What each process knows of the deployment."""

    def __init__(self, folder, name):
        self.folder = folder
        self.name = name
        self.plan = json.loads((folder / "plan.json").read_text())
        self.sampling = threading.Lock()
        """Held during a visit, whose node would otherwise be in some samples and not in others."""
        self._records = os.open(folder / f"{name}.jsonl", os.O_WRONLY | os.O_APPEND | os.O_CREAT)

    def record(self, kind, value):
        os.write(self._records, json.dumps([kind, value]).encode() + b"\n")

    def sample(self):
        """Record this process's resources periodically, and end it with its parent."""
        own = psutil.Process()
        while os.getppid() == self.plan["parent"]:
            with self.sampling:
                usage = Heap.now()._asdict() | {"at": time.monotonic()}
                usage |= {"descriptors": own.num_fds(), "threads": own.num_threads()}
            self.record("usage", usage | {"resident_bytes": own.memory_info().rss})
            time.sleep(self.plan["sample_seconds"])
        os._exit(1)

    async def ticks(self, seconds):
        for number in itertools.count():
            if (self.folder / "stop").exists():
                return
            yield number
            await anyio.sleep(seconds)

    def open_node(self, address, node_id):
        tls = zt.TLSConfig(
            certificate_chain_path=self.folder / "node.chain.pem",
            private_key_path=self.folder / "node.key.pem",
            trust=(self.folder / "ca.pem",),
            client_auth="required",
        )
        return zt.open_node(address, cluster="soak", node_id=node_id, tls=tls)

    def join(self, node):
        seeds = [self.plan[name] for name in SERVICES]
        return zt.open_cluster(node, seeds=seeds, key=bytes.fromhex(self.plan["key"]))

    def open_gateways(self, node):
        return zt.open_group(node, [self.plan["gateway-0"], self.plan["gateway-1"]])

    async def order(self, gateways, label, partition):
        """Publish one message, and record its outcome."""
        try:
            await publish(gateways, "orders", label.encode().ljust(300), partition=partition)
        except zt.Error as error:
            self.record("refused" if error.retry_safe else "unknown", label)
        else:
            self.record("confirmed", label)


def reject(_):
    raise zt.Rejected(404, "no such order")


async def hang(_):
    await anyio.sleep_forever()


async def keep_publishing(program, gateways, partition):
    async for number in program.ticks(0.25):
        await program.order(gateways, f"{program.name}/{partition}/{number}", partition)


async def keep_failing(program, node):
    """Cause errors in the other service, the lasting gateway and the lasting broker."""
    (other,) = set(SERVICES) - {program.name}
    service = await node.connect(program.plan[other], wait=PATIENCE_SECONDS)
    gateway = await node.connect(program.plan["gateway-0"], wait=PATIENCE_SECONDS)
    calls = [
        (service, "reject", {}),
        (gateway, "publish", {"partition": b"none"}),
        (gateway, "publish", {"topic": b""}),
    ]
    async for _ in program.ticks(0.25):
        for peer, subject, metadata in [*calls * 5, (service, "hang", {})]:
            timeout = 0.02 if subject == "hang" else PATIENCE_SECONDS
            try:
                await peer.request(subject, b"", metadata=metadata, timeout=timeout)
            except zt.Error as error:
                program.record("error", type(error).__name__)


async def serve(program):
    async def read():
        async for order in orders:
            program.record("received", order.payload.decode().rstrip())
            orders.acknowledge()

    async def watch():
        async for event in cluster.events():
            program.record("member", event.kind)

    async with program.open_node(program.plan[program.name], program.name) as node:
        node.handle("reject", reject)
        node.handle("hang", hang)
        async with (
            program.join(node) as cluster,
            program.open_gateways(node) as gateways,
            subscribe(gateways, "orders", partition="all") as orders,
            anyio.create_task_group() as readers,
        ):
            readers.start_soon(read)
            readers.start_soon(watch)
            async with anyio.create_task_group() as load:
                load.start_soon(keep_failing, program, node)
                for partition in range(PARTITIONS):
                    load.start_soon(keep_publishing, program, gateways, partition)
            program.record("done", True)


async def visit(program, number):
    """Be a client with a new name. Every fifth also joins the cluster, and half of those crash."""
    partition = number % PARTITIONS
    async with (
        program.open_node("127.0.0.1:0", f"visitor-{number}") as node,
        program.open_gateways(node) as gateways,
    ):
        async with subscribe(gateways, "orders", partition=partition) as orders:
            await program.order(gateways, node.node_id, partition)
            with anyio.move_on_after(1):
                await anext(orders)
                orders.acknowledge()
            await orders.unsubscribe()
        if number % 5 == 0:
            async with program.join(node):
                await anyio.sleep(1)
                if number % 2:
                    crash(node)


async def keep_visiting(program):
    async for number in program.ticks(1):
        with program.sampling:
            await visit(program, number)
        program.record("visit", number)
    program.record("done", True)
    await anyio.sleep_forever()


def main(folder, name, *command):
    program = Program(Path(folder), name)
    drop_cancelled_timers()
    threading.Thread(target=program.sample, daemon=True).start()
    if command:
        sys.argv[1:] = command
        return cli.main()
    logging.basicConfig()
    if name in SERVICES:
        return anyio.run(serve, program, backend=name)
    return anyio.run(keep_visiting, program)


if __name__ == "__main__":
    main(*sys.argv[1:])
