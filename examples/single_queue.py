"""The work queue with one broker, in plaintext. docs/guide/broker.md runs it."""

import signal
import sys

import trio
from work_queue import Queue, start_worker

import ztransport as zt

BROKER = "127.0.0.1:8000"


async def serve(role: str) -> None:
    address = BROKER if role == "broker" else None
    with trio.open_signal_receiver(signal.SIGTERM, signal.SIGINT) as signals:
        async with (
            zt.open_node(address, cluster="jobs", node_id=role, tls=None) as node,
            trio.open_nursery() as nursery,
        ):
            if role == "broker":
                queue = Queue(node, nursery)
                print("ready")
                await anext(signals)
                await queue.close()
            else:
                start_worker(node, nursery)
                await (await node.connect(BROKER)).request("register", b"")
                await anext(signals)
            await node.drain(15)
            nursery.cancel_scope.cancel()


async def put(*jobs: str) -> int:
    async with zt.open_node(None, cluster="jobs", node_id="shop", tls=None) as node:
        broker = await node.connect(BROKER)
        results = await broker.request_many("put", [job.encode() for job in jobs])
    for job, result in zip(jobs, results, strict=True):
        if isinstance(result, zt.Error):  # `request_many` returns its errors
            print(job, "has failed:", result)
    return any(isinstance(result, zt.Error) for result in results)


role, *jobs = sys.argv[1:]
sys.exit(trio.run(put, *jobs) if role == "put" else trio.run(serve, role))
