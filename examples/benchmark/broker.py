import gzip
import tempfile
from collections import deque
from contextlib import asynccontextmanager

import trio


async def write_journal(journal, orders):
    while True:
        await trio.sleep(0.05)
        while orders:
            journal.write(gzip.compress(orders.popleft()))
            await trio.lowlevel.checkpoint()
        journal.flush()


@asynccontextmanager
async def setup(node):
    orders = deque()
    node.handle("orders.place", lambda message: orders.append(message.payload))
    with tempfile.TemporaryFile() as journal:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(write_journal, journal, orders)
            yield
