"""A server with an event loop in each thread. docs/guide/performance.md runs it."""

import asyncio
import signal
import sys
import threading
from concurrent.futures import ThreadPoolExecutor, wait

import ztransport as zt

THREADS = 2
stop = threading.Event()


def count_primes(message: zt.Message) -> bytes:
    numbers = range(2, int(message.payload))
    return b"%d" % sum(all(n % d for d in range(2, n)) for n in numbers)


async def serve(name: str) -> None:
    async with zt.open_node(
        "127.0.0.1:9000", cluster="demo", node_id=name, tls=None, reuse_port=True
    ) as node:
        node.handle("primes", count_primes)
        sys.stdout.write(f"{name} is listening\n")
        await asyncio.to_thread(stop.wait)


signal.signal(signal.SIGINT, lambda *_: stop.set())
with ThreadPoolExecutor(THREADS) as pool:
    loops = [pool.submit(asyncio.run, serve(f"primes-{n}")) for n in range(THREADS)]
    while not wait(loops, timeout=1).done:  # An endless wait can miss a signal.
        pass
    stop.set()  # Each node drains, and its thread ends.
for loop in loops:
    loop.result()
print("stopped")
