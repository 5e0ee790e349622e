"""The scenarios. Each opens nodes, and gives `Run.race` the calls that are to be disturbed."""

from __future__ import annotations

import functools
import importlib.util
import queue
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, suppress
from functools import partial
from types import SimpleNamespace

import trio

import ztransport as zt
from tests.explorer import calls
from tests.explorer.calls import (
    DEFERRED,
    INLINE,
    LARGE,
    PARTS,
    TASK,
    converse,
    request,
    send,
    serve,
)
from tests.explorer.ledger import Tolerance
from tests.explorer.run import LONG_SECONDS
from tests.support import tls
from tests.support.addresses import own_loopback
from ztransport import certs
from ztransport.broker import OFFSET, open_broker
from ztransport.gateway import open_gateway
from ztransport.topics import Topics
from ztransport.topics._topics import table_of

if HAS_GRPCIO := importlib.util.find_spec("grpc") is not None:
    import grpc

    from ztransport.edge import Access, Rule, open_edge, open_upstream_edge, zeebe

SCENARIOS = {}
LOOPS = ("trio", "asyncio")
GRPC = ("zt/1", "grpc")
REFUSALS = Tolerance.RETRY_SAFE


def scenario(backends=(*LOOPS, "threads"), *, is_available=True):
    def register(function):
        function.backends = backends if is_available else ()
        SCENARIOS[function.__name__] = function
        return function

    return register


async def client(run, **more):
    return (await run.node("client", serve, listens=False, **more)).node


async def dial(run, node, server, **more):
    """Return a peer. Closing it is a disturbance."""
    peer = await node.connect(server.address, wait=LONG_SECONDS, **more)
    run.offer("close-peer", lambda: run.spawn("closing the peer", peer.aclose))
    return peer


def several(name, count, call):
    return {f"{name}{number}": call for number in range(count)}


def requests_to(run, target):
    kinds = {"inline": INLINE, "task": TASK, "deferred": DEFERRED}
    return {name: partial(request, run, target, subject) for name, subject in kinds.items()}


@scenario()
async def requests(run):
    """A pooled peer calls each kind of handler."""
    server = await run.node("server", serve)
    peer = await dial(run, await client(run), server)
    await run.race({**requests_to(run, peer), "batch": partial(calls.request_many, run, peer)})


@scenario(["lone-trio"])
async def lone_caller(run):
    """One task calls a server in another thread, so that it waits for its replies itself."""

    def inline(message):
        with run.ledger.working(None, message.payload) as key:
            return key

    async def serve_in_thread():
        async with zt.open_node(f"{own_loopback()}:0", **run.settings("server")) as node:
            run.nodes.remove(node)  # Disturbances cannot reach into this thread.
            node.handle(INLINE, inline)
            stop, token = trio.Event(), trio.lowlevel.current_trio_token()
            started.put((node.address, partial(token.run_sync_soon, stop.set)))
            await stop.wait()

    node, started = await client(run), queue.Queue()
    (thread := threading.Thread(target=trio.run, args=(serve_in_thread,))).start()
    address, stop = started.get()
    run.cleanup.callback(thread.join)
    run.cleanup.callback(stop)
    peer = await dial(run, node, SimpleNamespace(address=address))
    await run.race({"request": partial(request, run, peer, INLINE, 40)})


@scenario()
async def messages(run):
    """A pooled peer sends one-way messages to each kind of handler."""
    server = await run.node("server", serve)
    peer = await dial(run, await client(run), server)
    await run.race({"inline": partial(send, run, peer, INLINE), "task": partial(send, run, peer)})


@scenario()
async def senders(run):
    """Many senders wait for the credit of one subscription."""

    async def subscribe(run, node):
        subscription = node.subscribe("notes", buffer_bytes_max=1)

        async def read():
            with suppress(zt.Closed):
                async for message in subscription:
                    with run.ledger.working(None, message.payload):
                        await run.pause(1)

        run.start_reader("the subscriber", read)

    run.ledger.may_lose = True  # A drain does not wait for a subscription's reader.
    server = await run.node("server", subscribe)
    peer = await dial(run, await client(run), server, pooled=False)
    one = partial(send, run, peer, "notes", 1, padding=LARGE)
    await run.race(several("send", 16, one), excuses=REFUSALS)


@scenario(LOOPS)
async def crowd(run):
    """Hundreds of requests wait on many connections."""
    server, node = await run.node("server", serve), await client(run)
    peers = [await node.connect(server.address, pool=str(number)) for number in range(24)]
    many = {f"request{n}": partial(request, run, peers[n % 24], count=1) for n in range(192)}
    await run.race(many)


@scenario()
async def streams(run):
    """Streams in both directions, on a peer that ends with its connection."""
    server = await run.node("server", serve)
    peer = await dial(run, await client(run), server, pooled=False)
    uploads = several("upload", 4 if run.is_tiny else 1, partial(calls.upload, run, peer))
    await run.race({"converse": partial(converse, run, peer, 3), **uploads}, excuses=REFUSALS)


@scenario()
async def parts(run):
    """Several tasks queue to send parts on one stream."""
    server = await run.node("server", serve)
    peer = await dial(run, await client(run), server)
    key = run.ledger.entry("stream").key
    stream = await peer.open_stream(PARTS, metadata={"key": key}).__aenter__()

    async def send_parts():
        with suppress(zt.Error):  # A cancelled sender resets the stream for all.
            await stream.send_parts([run.ledger.entry("unit of parts").key, *[LARGE] * 3])

    def close():
        with suppress(zt.Error):
            stream.finish()
        stream.close()

    await run.race(several("send_parts", 3, send_parts), then=close)


@scenario()
async def departures(run):
    """Callers leave while their handlers still run."""
    server = await run.node("server", serve)
    peer = await dial(run, await client(run), server, pooled=False)

    async def leave():
        await request(run, peer, timeout=0.001)
        await calls.upload(run, peer, waits=False)
        await peer.aclose()
        await run.until(lambda: run.ledger.is_idle, "the handler of a departed caller hangs")

    await run.race({"leave": leave}, excuses=REFUSALS)


@scenario()
async def callbacks(run):
    """Handlers send to their caller, and call it back."""

    async def call_back(run, node):
        async def handler(message):
            with run.ledger.working(node, message.payload) as key:
                await send(run, message.peer, INLINE, 1)
                await request(run, message.peer, count=1)
                return key

        node.handle(TASK, handler)

    server = await run.node("server", call_back)
    peer = await dial(run, await client(run), server)
    await run.race(several("request", 2, partial(request, run, peer)), excuses=REFUSALS)


@scenario()
async def waiters(run):
    """Every kind of wait without a timeout ends with its owner."""

    async def stall(run, node):
        node.handle_stream("stall", lambda stream: stream.wait_draining())

    async def for_ever(wait):
        while True:
            await wait()

    async def read(source):
        async for _ in source:
            pass

    # The open stream would hold any drain.
    run.ledger.tolerance = Tolerance.ANY
    server = await run.node("server", stall, drain_timeout=0)
    block = await run.node("client", serve, listens=False, drain_timeout=0)
    del run.disturbances["drain-client"]
    peer = await dial(run, node := block.node, server)
    stream = await peer.open_stream("stall").__aenter__()
    await stream.send(b"never read")
    block.watch(
        peers_changed=partial(for_ever, node.peers_changed),
        wait_closed=peer.wait_closed,
        subscription=partial(read, node.subscribe("silent")),
        stream=partial(read, stream),
        acknowledged=partial(stream.acknowledged, 1),
        wait_draining=stream.wait_draining,
    )
    await run.race({"time": partial(run.pause, 8)})


def relay_to(run, node, onward):
    """Return a handler of ``node`` that calls ``onward`` before it replies."""

    async def handler(message):
        with run.ledger.working(node, message.payload) as key:
            await run.pause(1)
            await request(run, onward, count=1)
            return key

    return handler


async def chain(run, connect):
    async def relay(run, node):
        node.handle(TASK, relay_to(run, node, await connect(node, back.address)))

    back = await run.node("back", serve)
    middle = await run.node("middle", relay)
    target = await connect(await client(run), middle.address)
    # All nodes share one pool. If the middle's handlers took every task of a tiny one, a request
    # that the backend has admitted would wait for them, and they for the backend.
    one_way = partial(send, run, target, count=1 if run.is_tiny else 2, is_ordered=False)
    await run.race({**several("request", 2, partial(request, run, target)), "send": one_way})


@scenario()
async def peer_chain(run):
    """A server's handlers call a backend through a pooled peer."""
    await chain(run, lambda node, address: node.connect(address, wait=LONG_SECONDS))


@scenario()
async def group_chain(run):
    """A server's handlers call a backend through a group."""
    await chain(run, lambda node, address: run.backend.api.open_group(node, [address]))


@scenario()
async def forwarding(run):
    """A node forwards requests and one-way messages."""

    async def forward(run, node):
        onward = await node.connect(back.address, wait=LONG_SECONDS)
        node.handle_prefix("", lambda message: message.forward(onward))

    back = await run.node("back", serve)
    middle = await run.node("middle", forward)
    peer = await dial(run, await client(run), middle)
    await run.race({**requests_to(run, peer), "send": partial(send, run, peer, is_ordered=False)})


@scenario()
async def groups(run):
    """A group of two replicas makes each kind of call."""
    names = ("first", "second")

    async def replica(run, node):
        def take_own(message):
            keys = message.payload.split()
            with run.ledger.working(node, keys[names.index(node.node_id)]):
                pass

        await serve(run, node)
        node.handle("all", take_own)

    addresses = [(await run.node(name, replica)).address for name in names]
    node = await client(run)
    group = (await run.hold("group", lambda _: run.backend.api.open_group(node, addresses))).value

    async def broadcast():
        with suppress(zt.Error):
            await group.request_all("unknown", b"", quorum=1, timeout=LONG_SECONDS)

    await run.race(
        {
            "request": partial(request, run, group),
            "keyed": partial(request, run, group, key=b"key"),
            "send": partial(send, run, group, is_ordered=False),
            "converse": partial(converse, run, group),
            "broadcast": broadcast,
            "send_all": partial(calls.send_all, run, group, addresses),
        }
    )


@functools.cache
def mutual_tls():
    return tls.config(
        certs.create_authority("explorer").issue([own_loopback()]), client_auth="required"
    )


@scenario()
async def handshakes(run):
    """Clients connect with mutual TLS, call and leave, while the certificates are reloaded."""
    server = await run.node("server", serve, tls=mutual_tls())
    node = await client(run, tls=mutual_tls())

    async def visit(**more):
        with run.ledger.calling(run.ledger.entry("connect"), may_break=True):
            async with await node.connect(server.address, **more) as peer:
                await request(run, peer, count=1)
                await send(run, peer, count=1)

    async def reload():
        with suppress(zt.Closed):
            await server.node.reload_tls()

    run.offer("reload", lambda: run.spawn("reloading", reload), Tolerance.NONE)
    visits = {"unpooled": partial(visit, pooled=False), **several("pooled", 2, visit)}
    await run.race(visits, excuses=REFUSALS)


@scenario(LOOPS)
async def zeebe_protocol(run):
    """Zeebe's protocol, which cannot announce a shutdown."""
    if run.is_tiny:  # One-way messages travel as requests, which a full pool refuses.
        run.ledger.tolerance = Tolerance.ANY
    run.ledger.may_lose = True
    server = await run.node("server", serve, protocols=("zt/1", "zeebe"))
    peer = await dial(run, await client(run), server, protocol="zeebe")
    await run.race(
        {**requests_to(run, peer), "send": partial(send, run, peer)}, excuses=Tolerance.ANY
    )


async def queues(run, *, has_gateway):
    topics = Topics(None, queue_messages_max=6 if run.is_tiny else 100)
    partition, received = topics.partition(b"topic", {}), []
    partition.append([b"first", b"second", b"third"])
    budget = table_of(topics).budget
    append = budget.append

    def record(log, batch, size):
        for message in batch[: (count := append(log, batch, size))]:
            with run.ledger.working(None, message):
                pass
        return count

    budget.append = record
    front = await run.service("broker", open_broker, topics=topics)
    if has_gateway:
        front = await run.service("gateway", open_gateway, brokers=[front.address])
    peer = await dial(run, await client(run), front)

    async def publish():
        items = [run.ledger.entry("publication", "publisher") for _ in range(3)]
        with run.ledger.calling(run.ledger.entry("stream"), may_break=True):
            async with peer.open_stream("publish", b"topic") as stream:
                try:
                    await stream.send_many([calls.payload(run, item) for item in items])
                    await stream.acknowledged(len(items))
                finally:
                    run.ledger.acknowledged(items[: stream.acknowledged_count])

    async def publish_one():
        with run.ledger.calling(entry := run.ledger.entry("request")):
            await peer.request("publish", entry.key, metadata={"topic": b"topic"}, timeout=None)
            run.ledger.acknowledged([entry])

    async def subscribe():
        with run.ledger.calling(run.ledger.entry("stream"), may_break=True):
            async with await peer.open_stream("subscribe", b"topic") as stream:
                async for message in stream:
                    received.append(message)
                    # It stays for as long as a stopping server lets it.
                    if len(received) > 3 and front.is_settled:
                        break

    await run.race(
        {"publish": publish, "publish_one": publish_one, "subscribe": subscribe}, excuses=REFUSALS
    )
    run.ledger.check(received[:1] in ([], [OFFSET.pack(0)]), "a subscriber skips messages")
    run.ledger.check(partition.begin <= len(received[1:]), "an undelivered message is released")


@scenario(["trio"])
async def broker(run):
    """Publishers and a subscriber at a broker."""
    await queues(run, has_gateway=False)


@scenario(["trio"])
async def gateway(run):
    """Publishers and a subscriber behind a gateway."""
    await queues(run, has_gateway=True)


@scenario()
async def grpc_calls(run):
    """Our gRPC client calls a node's handlers, through a peer and through a group."""
    server = await run.node("server", serve, protocols=GRPC)
    peer = await dial(run, node := await client(run), server, protocol="grpc")
    group = await run.backend.api.open_group(node, [server.address], protocol="grpc")
    ours = {"converse": partial(converse, run, peer), "group": partial(request, run, group)}
    await run.race({**requests_to(run, peer), **ours, "stream": partial(converse, run, group)})


@scenario(LOOPS, is_available=HAS_GRPCIO)
async def grpc_servicers(run):
    """Our gRPC client calls servicers, `async` and in a thread pool."""
    pool = run.cleanup.enter_context(ThreadPoolExecutor(1 if run.is_tiny else 4))

    async def mount(run, node):
        def blocking(message, _):
            with run.ledger.working(node, message) as key:
                return key

        async def task(message, _):
            with run.ledger.working(node, message) as key:
                await run.pause()
                return key

        async def echo(messages, context):
            with run.ledger.working(node, dict(context.invocation_metadata())["key"].encode()):
                async for message in messages:
                    await context.write(message)

        methods = {
            "Inline": grpc.unary_unary_rpc_method_handler(blocking),
            "Task": grpc.unary_unary_rpc_method_handler(task),
            "Echo": grpc.stream_stream_rpc_method_handler(echo),
        }
        service = grpc.method_handlers_generic_handler("t.T", methods)
        zt.grpc.mount(node, thread_pool=pool).add_generic_rpc_handlers([service])

    server = await run.node("server", mount, protocols=GRPC)
    peer = await dial(run, await client(run), server, protocol="grpc")
    others = {"task": partial(request, run, peer), "converse": partial(converse, run, peer)}
    await run.race({**several("blocking", 3, partial(request, run, peer, INLINE)), **others})


def open_access():
    return Access((Rule(callers=("anonymous",), calls=("*", "*/*")),))


@scenario(["trio"], is_available=HAS_GRPCIO)
async def upstream_edge(run):
    """An edge in front of a gRPC server."""
    upstream = await run.node("upstream", serve, protocols=GRPC)
    settings = {"upstreams": [upstream.address], "upstream_tls": None, "access": open_access()}
    edge = await run.service("edge", open_upstream_edge, **settings)
    peer = await dial(run, await client(run), edge, protocol="grpc")
    both = {**requests_to(run, peer), "converse": partial(converse, run, peer)}
    await run.race(both, excuses=REFUSALS)


@scenario(["trio"], is_available=HAS_GRPCIO)
async def broker_edge(run):
    """An edge in front of a broker."""
    method = f"{zeebe.SERVICE}/PublishMessage"

    async def serve_messages(run, node):
        async def handler(message):
            name = zeebe.PublishMessageRequest.FromString(message.payload).name
            with run.ledger.working(node, name.encode()):
                await run.pause()

        node.handle(method, handler)

    async def publish():
        for _ in range(2):
            with run.ledger.calling(entry := run.ledger.entry("request")):
                message = zeebe.PublishMessageRequest(name=entry.key.decode())
                await peer.request(method, message.SerializeToString(), timeout=LONG_SECONDS)
                run.ledger.acknowledged([entry])

    back = await run.node("broker", serve_messages)
    edge = await run.service("edge", open_edge, brokers=[back.address], access=open_access())
    peer = await dial(run, await client(run), edge, protocol="grpc")
    await run.race(several("publish", 3, publish), excuses=REFUSALS)


@scenario()
async def membership(run):
    """A seed calls its group and its `peers`, and a client calls a member that may call the seed.

    The run's seed chooses the transport, and whether gossip needs a connection of its own.
    """
    api, transport = run.backend.api, run.random.choice(["udp", "tcp"])
    has_own_connection = run.random.random() < (0.7 if transport == "tcp" else 0.1)
    join = partial(api.open_cluster, key=bytes(32), transport=transport, leave_timeout=0.002)

    @asynccontextmanager
    async def member(address, **settings):
        async with api.open_node(None, **settings) as node:
            await serve(run, node)
            if not has_own_connection:
                onward = await node.connect(seed.address, wait=LONG_SECONDS)
                node.handle("relay", relay_to(run, node, onward))
            await node.listen(address)
            async with join(node, seeds=[seed.address]):
                yield node

    async def follow():
        async for _ in cluster.events():
            pass

    # What is sent to a connection for gossip is lost, and only TCP lists one.
    run.ledger.may_lose = has_own_connection and transport == "tcp"
    seed = await run.node("seed", serve)
    if is_late := has_own_connection and transport == "udp":
        other = await run.drainable("member", member)
        await run.until(lambda: seed.node.statistics().accepted, "a hello never tries TCP")
    block = await run.hold("cluster", lambda _: join(seed.node))
    cluster = block.value
    if not is_late:
        other = await run.drainable("member", member)
    # On a busy machine, a connection can reach its maximum age before a hello is answered.
    if transport == "udp" or not run.is_scheduled("age-(seed|member)"):
        await run.until(lambda: len(cluster.members) == 2, "a member never joins")
    peer = await (await client(run)).connect(other.address)
    block.watch(events=follow, converged=cluster.converged)
    racing = {
        "request": partial(request, run, peer, TASK if has_own_connection else "relay"),
        "listed": partial(calls.call_each_peer, run, seed.node),
        "group": run.pause,  # Each run must offer the same disturbances.
    }
    if not has_own_connection:  # The group's connection would be listed instead.
        group = await api.open_group(seed.node, cluster)
        # A group has nobody to call once its cluster has closed.
        racing["group"] = partial(request, run, group, timeout=0.05)
    await run.race(racing)
