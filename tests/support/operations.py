"""The operations that cross the binding, each with one way to end, and the nodes that they use.

Numbers exceed 256 and texts are new objects, because Python shares the others: a leaked reference
to one would allocate nothing.
"""

import itertools
import os
from contextlib import AsyncExitStack, contextmanager, suppress
from functools import partial

import anyio

import ztransport as zt
import ztransport.sync
from tests.support.waiting import HANG_SECONDS, until
from ztransport import certs, pubsub
from ztransport.broker import Broker
from ztransport.gateway import open_gateway
from ztransport.testing import crash
from ztransport.topics import Topics

LOOPBACK = "127.0.0.1:0"
KEY = bytes(range(32))
PROTOCOLS = {"gateway": "zt/1", "edge": "grpc"}
LIMITS = zt.Limits(redial_base_ms=1, redial_cap_ms=1, overhead_burst=1_000_000)
_numbers = itertools.count(1_000)


def fresh():
    return b"%300d" % next(_numbers)


@contextmanager
def raises(kind):
    try:
        yield
    except kind:
        return
    raise AssertionError(f"no {kind} was raised")


class Site(AsyncExitStack):
    """A server, and a client that reaches it by a route: a protocol, a gateway or an edge."""

    async def open(self, route, folder):
        authority = certs.create_authority("CA")
        chain, key = authority.issue(["127.0.0.1"]).write(folder, "node")
        self.client_tls = zt.TLSConfig(trust=(authority.certificate_pem,))
        self.tls = zt.TLSConfig(
            certificate_chain_path=chain, private_key_path=key, trust=("chain",)
        )
        self.other_ca = certs.create_authority("another CA").certificate_pem
        self.protocol = PROTOCOLS.get(route, route)
        self.hanging = 0
        enter = self.enter_async_context
        self.server = await enter(self.node(LOOPBACK, protocols=("zt/1", "zeebe", "grpc")))
        self._add_handlers()
        self.front = (await enter(self._proxy(route))).node if route in PROTOCOLS else self.server
        self.client = await enter(self.node(None))
        self.peer = await self.dial(self.client)
        self.cluster = self.blocking = None

    def settings(self, **others):
        name = f"node-{next(_numbers)}"
        return {"cluster": "c", "node_id": name, "tls": self.tls, "limits": LIMITS} | others

    def node(self, address, **others):
        others.setdefault("tls", self.tls if address else self.client_tls)
        return zt.open_node(address, **self.settings(**others))

    def dial(self, node, **options):
        return node.connect(self.front.address, protocol=self.protocol, **options)

    def request(self, method, timeout=HANG_SECONDS, peer=None):
        metadata = None if self.protocol == "zeebe" else {"number": fresh().strip()}
        peer = peer or self.peer
        return peer.request(f"t.T/{method}", fresh(), metadata=metadata, timeout=timeout)

    def _proxy(self, route):
        behind = [self.server.address]
        if route == "gateway":
            Broker(self.server, Topics(None))
            return open_gateway(LOOPBACK, brokers=behind, **self.settings())
        from ztransport.edge import Access, Rule, open_upstream_edge

        access = Access((Rule(callers=("anonymous",), calls=("t.T/*",)),))
        settings = self.settings(access=access, upstream_tls=self.tls, unary=["t.T/Echo"])
        return open_upstream_edge(LOOPBACK, upstreams=behind, **settings)

    def _add_handlers(self):
        def reject(_):
            raise zt.Rejected(5, fresh().decode())

        async def fail(_):
            raise ValueError(fresh())

        async def hang(_):
            self.hanging += 1
            try:
                await anyio.sleep_forever()
            finally:
                self.hanging -= 1

        async def mirror(stream):
            async for payload in stream:
                await stream.send(payload)

        handle = self.server.handle
        handle("t.T/Echo", lambda message: message.payload)
        handle("t.T/Defer", lambda message: message.defer().fault(zt.Overloaded(fresh().decode())))
        handle("t.T/Reject", reject)
        handle("t.T/Fail", fail)
        handle("t.T/Hang", hang)
        self.server.handle_stream("t.T/Mirror", mirror)
        self.server.handle_stream("t.T/Refuse", reject)
        self.inbox = self.server.subscribe("news")


async def reply(site):
    await site.request("Echo")


async def batch(site):
    await site.peer.request_many("t.T/Echo", [fresh(), bytearray(fresh())], timeout=HANG_SECONDS)


async def errors(site):
    for method in ("Reject", "Fail", "Defer", "Missing"):
        with raises((zt.Rejected, zt.HandlerFailure, zt.Overloaded, zt.NoHandler)):
            await site.request(method)


async def invalid_argument(site):
    with raises(TypeError):
        await site.peer.request("t.T/Echo", next(_numbers))


async def timeout(site):
    # Zeebe's protocol carries no deadline, so a handler that hangs would never end.
    with suppress(zt.DeadlineExceeded, zt.Rejected):
        await site.request(*(("Echo", 1e-6) if site.protocol == "zeebe" else ("Hang", 0.001)))
    await reply(site)


async def cancellation(site):
    is_zeebe = site.protocol == "zeebe"
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(site.request, "Echo" if is_zeebe else "Hang")
        await (anyio.lowlevel.checkpoint() if is_zeebe else until(lambda: site.hanging))
        tasks.cancel_scope.cancel()
    await reply(site)


async def one_way(site):
    await site.peer.send("t.T/Reject", fresh())
    await site.peer.send_many("news", [fresh()])
    await anext(site.inbox)


async def stream_end(site):
    async with site.peer.open_stream("t.T/Mirror", metadata={"n": fresh().strip()}) as stream:
        await stream.send_many([fresh(), fresh()])
        stream.finish()
        assert [payload async for payload in stream]


async def stream_reset(site):
    async with site.peer.open_stream("t.T/Mirror") as stream:
        await stream.send(fresh())
        await anext(stream)
        stream.reset(zt.Rejected(5, fresh().decode()))


async def stream_cancellation(site):
    with anyio.CancelScope() as scope:
        async with site.peer.open_stream("t.T/Mirror") as stream:
            await stream.send(fresh())
            await anext(stream)
            scope.cancel()
            await anext(stream)


async def stream_error(site):
    with raises(zt.Rejected):
        async with site.peer.open_stream("t.T/Refuse") as stream:
            await anext(stream)


async def parts(site):
    async with site.peer.open_stream("t.T/Mirror") as stream, anyio.create_task_group() as tasks:
        tasks.start_soon(stream.send_parts, [bytes(400_000)])
        await stream.receive_parts(allocate=bytearray)


async def statistics(site):
    assert site.front.statistics().connections
    assert site.peer.statistics().sent
    assert site.peer.tls


async def refused_handshake(site):
    async with site.node(None, tls=zt.TLSConfig(trust=(site.other_ca,))) as node:
        with raises(zt.TLSError):
            await site.dial(node)


async def departed_client(site):
    async with site.node(None) as node:
        await site.request("Echo", peer=await site.dial(node))


async def crashed_client(site):
    async with site.node(None) as node:
        await site.request("Echo", peer=await site.dial(node))
        crash(node)


async def reconnect(site):
    before = site.peer._connection_id
    site.front._break_connections()
    await until(lambda: site.peer.is_up and site.peer._connection_id != before)
    await reply(site)


async def reload(site):
    os.utime(site.tls.certificate_chain_path)
    await site.front.reload_tls()


async def group(site):
    async with zt.open_group(site.client, [site.front.address], protocol=site.protocol) as opened:
        with raises(zt.Rejected):
            await site.request("Reject", peer=opened)


async def blocking_calls(site):
    def call():
        if site.blocking is None:
            opening = ztransport.sync.open_node(None, **site.settings())
            site.blocking = site.dial(opening)
            site.push_async_callback(anyio.to_thread.run_sync, opening.close)
        site.request("Echo", peer=site.blocking)
        with raises(zt.Rejected):
            site.request("Reject", peer=site.blocking)
        with raises(zt.DeadlineExceeded):
            site.request("Hang", 0.001, peer=site.blocking)

    await anyio.to_thread.run_sync(call)


async def departed_subscriber(site):
    peers = site.server.peer_count
    async with site.node(None) as node, pubsub.subscribe(await site.dial(node), "t") as topic:
        await pubsub.publish(await site.dial(node), "t", fresh())
        await anext(topic)
        topic.acknowledge()
        await topic.unsubscribe()
    await until(lambda: site.server.peer_count <= peers)


async def departed_member(site):
    join = partial(zt.open_cluster, key=KEY, seeds=[site.server.address])
    site.cluster = site.cluster or await site.enter_async_context(join(site.server))
    async with site.node(LOOPBACK, node_id="job") as node, join(node, properties={"n": fresh()}):
        await until(lambda: len(site.cluster.members) == 2)
    await until(lambda: len(site.cluster.members) == 1)
