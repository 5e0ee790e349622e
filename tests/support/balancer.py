"""A TCP balancer on loopback. It passes no UDP, like a container that publishes only a TCP port."""

from contextlib import asynccontextmanager, suppress

import trio

ENDED = (trio.BrokenResourceError, trio.ClosedResourceError, OSError)


async def _copy(source, sink, scope):
    with suppress(*ENDED):
        async for data in source:
            await sink.send_all(data)
    scope.cancel()


@asynccontextmanager
async def balancer(choose):
    """Yield an address whose connections each go to the address that ``choose`` returns."""

    async def forward(near):
        with suppress(*ENDED):
            far = await trio.open_tcp_stream("127.0.0.1", int(choose().rpartition(":")[2]))
            async with far, trio.open_nursery() as copies:
                copies.start_soon(_copy, near, far, copies.cancel_scope)
                copies.start_soon(_copy, far, near, copies.cancel_scope)

    listeners = await trio.open_tcp_listeners(0, host="127.0.0.1")
    async with trio.open_nursery() as nursery:
        await nursery.start(trio.serve_listeners, forward, listeners)
        yield f"127.0.0.1:{listeners[0].socket.getsockname()[1]}"
        nursery.cancel_scope.cancel()
