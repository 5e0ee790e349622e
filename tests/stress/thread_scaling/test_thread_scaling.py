"""Without the GIL, two threads serve a CPU-bound handler nearly twice as fast as one.

It needs a free-threaded Python and two idle cores. A server process has one port that one thread
serves, and another that two threads serve. This process calls them in alternating windows.
"""

import asyncio
import statistics
import sys
import threading
import time
from concurrent.futures import Future
from contextlib import ExitStack
from functools import partial

import pytest
import trio

import ztransport as zt
import ztransport.sync
from tests.support import children

pytestmark = pytest.mark.stress

RATIO_MIN = 1.7
CONNECTIONS = 24
"""Connections with one request in flight each: enough that every thread on a port gets some."""
PAYLOAD = bytes(128)
WINDOW_SECONDS = 0.25
STEPS = 20_000
"""Iterations of the handler's loop, which take about a millisecond."""


def compute(message):
    total = 0
    for step in range(STEPS):
        total += step * step
    return message.payload


def start_loops(run, sleep, count, settings):
    """Serve one port with a loop in each of ``count`` threads, and return its address."""

    async def serve(address, bound):
        async with zt.open_node(address, reuse_port=True, **settings) as node:
            node.handle("compute", compute)
            bound.set_result(node.address)
            await sleep(float("inf"))

    address = "127.0.0.1:0"
    for _ in range(count):
        main = partial(serve, address, bound := Future())
        threading.Thread(target=run, args=(main,), daemon=True).start()
        address = bound.result(timeout=60)
    return address


def start_handler_threads(count, settings):
    node = zt.sync.open_node("127.0.0.1:0", handler_threads=count, **settings)
    node.handle("compute", compute)
    return node.address


SERVERS = {
    "asyncio": partial(start_loops, lambda main: asyncio.run(main()), asyncio.sleep),
    "Trio": partial(start_loops, trio.run, trio.sleep),
    "ztransport.sync": start_handler_threads,
}


def serve(pipe, kind, tls):
    settings = {"cluster": "scaling", "node_id": "server", "tls": zt.TLSConfig(**tls)}
    pipe.send([SERVERS[kind](count, settings | {"handler_budget_ms": 1_000}) for count in (1, 2)])
    pipe.recv()


async def rate(peers):
    """Call all peers for `WINDOW_SECONDS`; return the replies per second up to the last reply."""
    began = time.perf_counter()

    async def call(peer):
        count = 0
        while time.perf_counter() - began < WINDOW_SECONDS:
            assert await peer.request("compute", PAYLOAD) == PAYLOAD
            count += 1
        return count

    return sum(await asyncio.gather(*map(call, peers))) / (time.perf_counter() - began)


async def rates(addresses, tls, rounds):
    """Return each round's request rates at the one-thread and the two-thread server.

    A first round is run as a warm-up, and left out.
    """
    settings = {"cluster": "scaling", "node_id": "client", "tls": zt.TLSConfig(**tls)}
    async with zt.open_node(None, idle="sleep", **settings) as node:
        ports = [
            [await node.connect(address, pooled=False) for _ in range(CONNECTIONS)]
            for address in addresses
        ]
        return [[await rate(peers) for peers in ports] for _ in range(1 + rounds)][1:]


@pytest.mark.parametrize("kind", SERVERS)
def test_without_the_gil_two_threads_serve_at_least_1_7_times_as_fast_as_one(
    kind, authority, checks, option
):
    if getattr(sys, "_is_gil_enabled", lambda: True)():
        pytest.skip("needs a free-threaded Python with the GIL off, such as python3.14t")
    rounds = option("rounds", 20)
    assert rounds >= 2, "quartiles need --rounds=2 or more"
    leaf = authority.issue(["127.0.0.1"])
    tls = {"certificate_chain": leaf.chain_pem, "private_key": leaf.key_pem}
    tls["trust"] = (authority.certificate_pem,)
    with ExitStack() as stack:
        _, _, addresses = children.start(stack, serve, kind, tls)
        pairs = asyncio.run(rates(addresses, tls, rounds))
    one, two = map(statistics.median, zip(*pairs, strict=True))
    low, median, high = statistics.quantiles([two / one for one, two in pairs])
    checks.check(
        f"{one:,.0f} requests/s with one thread, {two:,.0f} with two: "
        f"{median:.2f} times (quartiles {low:.2f} to {high:.2f})",
        median >= RATIO_MIN,
    )
