"""The trial's processes: the tutorial's program, and users of `ztransport.pubsub`."""

import itertools
import json
import signal
import sys
import time
from contextlib import suppress
from functools import partial
from pathlib import Path

import trio

import ztransport as zt
from examples import work_queue
from tests.stress.trial.ledger import PARTITIONS
from ztransport.pubsub import publish, subscribe

GATEWAYS = ["gw.zt.test:9100", "g2.zt.test:9100"]
PUTS_PER_SECOND, PUBLISHES_PER_SECOND = 3, 9
FLOOD_MEGABYTES = 70


def note(kind, **fields):
    # One write, because two processes share a file during a deploy.
    sys.stdout.write(json.dumps({"kind": kind, "at": time.time(), **fields}) + "\n")


async def read(topics, host, partition, *, stores_position=True):
    stored, slow = Path(f"position-{host}-{partition}"), Path(f"slow-{host}")
    who = {"host": host, "partition": partition}
    stored.touch()
    with stored.open("r+b", buffering=0) as file:
        on_gap = lambda missed: note("gap", missed=missed, **who)  # noqa: E731
        options = {"partition": partition, "position": file.read(), "on_gap": on_gap}
        async with subscribe(topics, "orders", **options) as orders:
            note("subscribed", **who)
            async for order in orders:
                with suppress(OSError, ValueError):
                    await trio.sleep(float(slow.read_text()))
                note("got", name=order.payload.split()[0].decode(), **who)
                if stores_position:
                    file.seek(0)
                    file.write(order.position)
                orders.acknowledge()


async def read_whole_topic(node, role, host):
    async with zt.open_group(node, GATEWAYS) as gateways:
        await read(gateways, host, "all", stores_position=role != "auditor")


async def call(flow, name, request, **fields):
    fields |= {"flow": flow, "name": name, "began": time.time()}
    note("call", **fields)
    try:
        await request()
        note("ok", **fields)
    except zt.Error as error:
        note("failed", is_safe=error.retry_safe, error=repr(error), **fields)


async def order(topics, name, partition, size):
    payload = f"{name} ".encode().ljust(size, b"x")
    request = partial(publish, topics, "orders", payload, partition=partition)
    await call("publish", name, request, partition=partition)


async def put_jobs(jobs, calls):
    # Two characters, because the tutorial's worker takes longer for a longer name.
    for pair in itertools.product(map(chr, range(35, 123)), repeat=2):
        name = "".join(pair)
        calls.start_soon(call, "put", name, partial(jobs.request, "put", name.encode(), timeout=30))
        await trio.sleep(1 / PUTS_PER_SECOND)


async def publish_orders(topics, calls):
    flood = trio.Path("flood")
    for number in itertools.count():
        calls.start_soon(order, topics, str(number), number % PARTITIONS, 4_000)
        await trio.sleep(1 / PUBLISHES_PER_SECOND)
        if await flood.exists():
            for part in range(FLOOD_MEGABYTES):
                await order(topics, f"{number}.{part}", 0, 1_000_000)
                await trio.sleep(0.05)
            await flood.unlink()


async def use(role, host):
    name, tls = f"{role}-{host}", work_queue.tls(host)
    with trio.open_signal_receiver(signal.SIGTERM) as signals:
        async with (
            zt.open_node(None, cluster="jobs", node_id=name, tls=tls) as node,
            trio.open_nursery() as calls,
            trio.open_nursery() as load,
        ):
            topics = await node.connect(GATEWAYS[0], wait=60)
            if role == "client":
                load.start_soon(put_jobs, await node.connect("gw.zt.test:9000", wait=60), calls)
                load.start_soon(publish_orders, topics, calls)
            elif host != "w0":
                load.start_soon(read_whole_topic, node, role, host)
            else:
                for partition in range(PARTITIONS):
                    load.start_soon(read, topics, host, partition)
            await anext(signals)
            load.cancel_scope.cancel()


if __name__ == "__main__":
    role, host, address = sys.argv[1:]
    work_queue.SEEDS[:] = [f"b{number}.zt.test:9000" for number in range(3)]
    if role in ("client", "subscriber", "auditor"):
        trio.run(use, role, host)
    else:
        trio.run(work_queue.serve, role, host, f"{address}:9000")
