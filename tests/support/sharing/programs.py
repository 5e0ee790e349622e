"""The replicas and the publisher. Each writes what it has done to a file, and ends on SIGTERM."""

import asyncio
import itertools
import os
import random
import signal
import threading
import time
from pathlib import Path

import trio

import ztransport as zt
import ztransport.sync
from tests.support.roles import CLUSTER
from tests.support.waiting import HANG_SECONDS
from ztransport.pubsub import publish, subscribe, sync

TOPIC = "orders"
KINDS = ("plain", "blocking", "batches", "pool")


def settings(node_id):
    tls = zt.TLSConfig(
        certificate_chain="node.chain.pem", private_key="node.key.pem", trust=("ca.pem",)
    )
    return {"cluster": CLUSTER, "node_id": node_id, "tls": tls}


def append(path, *fields):
    """Add a line with one write, so that processes can share the file."""
    with Path(path).open("ab", buffering=0) as file:
        file.write(" ".join(map(str, fields)).encode() + b"\n")


def note(kind, order, began):
    sent = float(order.payload)
    times = sent, began, time.monotonic()
    append("processed", order.partition, order.offset, os.getpid(), kind, *times)


def varying_seconds():
    return 0.3 if random.random() < 0.002 else random.uniform(0, 0.004)


def replica(kind, gateways, job_seconds):
    if kind == "blocking":
        _blocking(gateways, job_seconds)
    elif kind == "pool":
        trio.run(_pool, gateways, job_seconds)
    else:
        asyncio.run(_under_asyncio(kind, gateways, job_seconds))


def _blocking(gateways, job_seconds):
    def read():
        with sync.subscribe(group, TOPIC, shared=True) as orders:
            print("ready", flush=True)
            for order in orders:
                began = time.monotonic()
                time.sleep(job_seconds())
                note("blocking", order, began)
                orders.acknowledge()

    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
    with (
        ztransport.sync.open_node(None, **settings("billing")) as node,
        ztransport.sync.open_group(node, gateways) as group,
    ):
        reader = threading.Thread(target=read)
        reader.start()
        signal.sigwait([signal.SIGTERM])
        node.drain(HANG_SECONDS)
        reader.join()


async def _pool(gateways, job_seconds):
    async def work(orders):
        async for order in orders:
            began = time.monotonic()
            await trio.sleep(job_seconds())
            note("pool", order, began)
            orders.acknowledge(order)

    async def read():
        async with (
            subscribe(group, TOPIC, shared=True, hold=True) as orders,
            trio.open_nursery() as workers,
        ):
            print("ready", flush=True)
            for _ in range(4):
                workers.start_soon(work, orders)

    with trio.open_signal_receiver(signal.SIGTERM) as signals:
        async with (
            zt.open_node(None, **settings("billing")) as node,
            zt.open_group(node, gateways) as group,
            trio.open_nursery() as tasks,
        ):
            tasks.start_soon(read)
            await anext(signals)
            await node.drain(HANG_SECONDS)


def _termination():
    event = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, event.set)
    return event


async def _under_asyncio(kind, gateways, job_seconds):
    async def process(orders, *batch):
        began = time.monotonic()
        await asyncio.sleep(job_seconds())
        for order in batch:
            note(kind, order, began)
        orders.acknowledge(*batch)

    async def read():
        async with subscribe(group, TOPIC, shared=True) as orders:
            print("ready", flush=True)
            if kind == "batches":
                async for batch in orders.batches(20):
                    await process(orders, *batch)
            else:
                async for order in orders:
                    await process(orders, order)

    termination = _termination()
    async with (
        zt.open_node(None, **settings("billing")) as node,
        zt.open_group(node, gateways) as group,
        asyncio.TaskGroup() as tasks,
    ):
        tasks.create_task(read())
        await termination.wait()
        await node.drain(HANG_SECONDS)


def publisher(gateways, partitions, pause, count=None):
    """Publish to each partition: ``count`` messages, or until SIGTERM."""
    asyncio.run(_publish(gateways, partitions, pause, count))


async def _publish(gateways, partitions, pause, count):
    async def fill(partition):
        for _ in itertools.islice(itertools.count(), count):
            await asyncio.sleep(random.uniform(0, 2 * pause))
            if termination.is_set():
                return
            try:
                offset = await publish(group, TOPIC, b"%f" % time.monotonic(), partition=partition)
            except zt.Error:  # A server's crash leaves the outcome unknown.
                continue
            append("confirmed", partition, offset)

    termination = _termination()
    async with (
        zt.open_node(None, **settings("shop")) as node,
        zt.open_group(node, gateways) as group,
    ):
        print("ready", flush=True)
        await asyncio.gather(*map(fill, range(partitions)))
