"""A row's servers, each behind a link, and their outages."""

from contextlib import asynccontextmanager
from functools import partial

import trio

from tests.support import roles
from tests.support.links import linked
from tests.support.recovery.rows import LIMITS
from ztransport.edge import Access, Rule, open_upstream_edge
from ztransport.testing import crash
from ztransport.topics import Topics

ECHO = "tests.Recovery/Echo"

_SETTINGS = {"limits": LIMITS, "idle": "sleep"}


class Server:
    """A server that can restart. Its link keeps the address."""

    def __init__(self, link, open_it, nursery):
        self.link, self._open, self._nursery = link, open_it, nursery

    async def start(self):
        self._stopping, self._stopped = trio.Event(), trio.Event()
        await self._nursery.start(self._serve)

    async def _serve(self, task_status):
        async with self._open() as opened:
            self.node, self.link.server = opened.node, opened.node.address
            task_status.started()
            await self._stopping.wait()
        self._stopped.set()

    async def stop(self):
        self.link.server = None  # Another row's server may get the port.
        self._stopping.set()
        await self._stopped.wait()


class Site:
    """The client dials `addresses`, and the outage strikes all servers of the target's kind."""

    def __init__(self, row):
        self._row = row
        self.queues = []
        """The topics of each broker that has run."""

    @asynccontextmanager
    async def _broker(self):
        self.queues.append(topics := Topics(None))
        async with roles.broker(topics, protocols=("zt/1", "grpc"), **_SETTINGS) as broker:
            broker.node.handle(ECHO, lambda message: message.payload)
            yield broker

    async def open(self, enter):
        row = self._row

        async def serve(open_it):
            server = Server(await enter(linked()), open_it, await enter(_tasks()))
            await server.start()
            return server

        self.broker = await serve(self._broker)
        fronts = [self.broker]
        if row.target != "server":
            gateway = partial(roles.gateway, self.broker.link.address, **_SETTINGS)
            fronts = [await serve(gateway) for _ in range(2 if "group" in row.client else 1)]
        self._struck = fronts if row.target == "gateway" else [self.broker]
        self._fronts = fronts
        for front in fronts:
            front.link.delay = row.round_trip_ms / 2_000
        self.addresses = [front.link.address for front in fronts]
        if row.client == "edge":
            self.addresses = [(await enter(_edge(self.addresses))).node.address]

    def bytes_sent(self):
        """Return the bytes that were sent so far to the client's servers, and to the broker."""
        to_fronts = sum(front.link.request_bytes for front in self._fronts)
        return to_fronts, self.broker.link.request_bytes

    async def suffer_outage(self):
        async with trio.open_nursery() as nursery:
            for server in self._struck:
                nursery.start_soon(self._suffer, server)

    async def _suffer(self, server):
        outage, seconds = self._row.outage, self._row.outage_seconds
        if outage in {"restart", "kill"}:
            if outage == "kill":
                crash(server.node)
            await server.stop()
            await trio.sleep(seconds)
            await server.start()
            return
        # A frozen gateway is silent towards its broker too.
        links = {server.link, self.broker.link} if outage == "freeze" else {server.link}
        for link in links:
            link.stall()
        await trio.sleep(seconds)
        for link in links:
            if outage == "silence":
                link.forget()
            link.restore()


@asynccontextmanager
async def _tasks():
    async with trio.open_nursery() as nursery:
        yield nursery
        nursery.cancel_scope.cancel()


def _edge(upstreams):
    access = Access((Rule(callers=("anonymous",), calls=("*/*",)),))
    settings = {"tls": None, "upstream_tls": None, "access": access, **_SETTINGS}
    return open_upstream_edge(roles.LOOPBACK, upstreams=upstreams, **settings)
