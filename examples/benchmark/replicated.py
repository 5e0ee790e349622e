import asyncio
import os
from collections import deque


async def serve(node):
    log = deque(maxlen=1000)
    node.handle("copy", lambda message: log.append(message.payload))
    if os.environ["BENCH_BROKER"] != "0":
        return
    addresses = os.environ["BENCH_PEERS"].split()
    peers = [await node.connect(address, wait=60) for address in addresses]
    lag = asyncio.Semaphore(64)  # the messages that some follower still lacks

    @node.handle("produce")
    async def produce(message):
        await lag.acquire()
        entry = message.payload
        log.append(entry)
        copies = [asyncio.create_task(peer.request("copy", entry)) for peer in peers]
        asyncio.gather(*copies).add_done_callback(lambda _: lag.release())
        stored = asyncio.as_completed(copies)
        for _ in range((len(peers) + 1) // 2):  # With this broker, that is a majority.
            await next(stored)
        return b"stored"
