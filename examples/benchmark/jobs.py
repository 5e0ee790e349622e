import os

import trio
from work_queue import Queue


async def broker(node):
    async with trio.open_nursery() as nursery:
        Queue(node, nursery, os.environ["BENCH_VARIANT"] + ".jobs")
        yield


async def client(node, connect):
    producer, worker = await connect(), await connect()
    waiting = {}
    node.handle("job", lambda job: waiting.pop(job.payload, trio.Event()).set())
    await worker.request("register", b"")

    async def call(_number):
        job = os.urandom(16)
        done = waiting[job] = trio.Event()
        await producer.request("put", job)
        await done.wait()

    return call
