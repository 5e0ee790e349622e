"""`drain(cancel=False)` only ends the wait, `drain(timeout)` cancels, and a bare one waits over 5 seconds."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager

import ztransport as zt
import ztransport.sync

SETTINGS = {"cluster": "bank", "tls": None, "drain_timeout": 100}


@asynccontextmanager
async def payment():
    """Give a server in the middle of a payment, the event that lets it finish, and the call."""
    debited, may_credit = asyncio.Event(), asyncio.Event()

    async def pay(message):
        debited.set()
        await may_credit.wait()
        return b"credited"

    async with (
        zt.open_node("127.0.0.1:0", node_id="server", **SETTINGS) as server,
        zt.open_node(None, node_id="client", **SETTINGS) as client,
    ):
        server.handle("pay", pay)
        peer = await client.connect(server.address)
        call = asyncio.ensure_future(peer.request("pay", b"", timeout=100))
        await debited.wait()
        yield server, may_credit, call


async def main():
    async with payment() as (server, may_credit, call):
        assert [await server.drain(0.05, cancel=False) for _ in range(3)] == [False] * 3
        may_credit.set()
        assert await server.drain(60, cancel=False)
        assert await call == b"credited"
    async with payment() as (server, may_credit, call):
        assert not await server.drain(0.05)
        (error,) = await asyncio.gather(call, return_exceptions=True)
        assert (
            isinstance(error, zt.Error)
            and not isinstance(error, zt.DeadlineExceeded)
            and not error.retry_safe
        )
    async with payment() as (server, may_credit, call):
        asyncio.get_running_loop().call_later(5.5, may_credit.set)
        assert await server.drain()
        assert await call == b"credited"


def blocking():
    debited, may_credit = threading.Event(), threading.Event()

    def pay(message):
        debited.set()
        may_credit.wait(100)
        return b"credited"

    with (
        ztransport.sync.open_node("127.0.0.1:0", node_id="server", **SETTINGS) as server,
        ztransport.sync.open_node(None, node_id="client", **SETTINGS) as client,
        ThreadPoolExecutor(1) as pool,
    ):
        server.handle("pay", pay)
        call = pool.submit(client.connect(server.address).request, "pay", b"", timeout=100)
        assert debited.wait(60)
        assert not server.drain(0.05, cancel=False)
        may_credit.set()
        assert server.drain(60, cancel=False)
        assert call.result() == b"credited"


asyncio.run(main())
blocking()
