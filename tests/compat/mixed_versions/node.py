"""The process of one role. Both builds run this file, so it uses only released API."""

import json
import logging
import sys
from contextlib import AsyncExitStack
from functools import partial

import trio
import trio.testing

import ztransport as zt
from ztransport import pubsub
from ztransport.broker import open_broker
from ztransport.gateway import open_gateway
from ztransport.topics import Topics

KIB, MIB = 1 << 10, 1 << 20
HANG_SECONDS = 60
SETTINGS = {"cluster": "mixed", "tls": None, "drain_timeout": 0}


def payloads(count, size):
    return ((b"%d" % number).ljust(size) for number in range(count))


async def write(send, count, size):
    for payload in payloads(count, size):
        await send(payload)


async def read_slowly(source, count, size):
    """Pause until the sender has used up its flow-control credit, then check each message."""
    await trio.sleep(0.1)
    for expected in payloads(count, size):
        received = await anext(source)
        assert getattr(received, "payload", received) == expected, "a message is lost or changed"


async def concurrently(*tasks):
    async with trio.open_nursery() as nursery:
        for task in tasks:
            nursery.start_soon(task)


def serve(node):
    events = node.subscribe("events")

    @node.handle("echo")
    async def echo(message):
        await trio.sleep(0.01)
        return message.payload

    @node.handle("collect")
    async def collect(message):
        await read_slowly(events, *json.loads(message.payload))

    @node.handle("run")
    async def run(message):
        await SCENARIOS[message.payload.decode()](message.peer)

    node.handle_stream("publish", serve_stream)


async def serve_stream(stream):
    kind, count, size = json.loads(stream.payload)
    if kind == "download":
        await write(stream.send, count, size)
    elif kind == "results":
        await stream.send_many(payloads(count, size))
    elif kind == "upload":
        await read_slowly(stream, count, size)
        assert await anext(stream, None) is None
    elif kind == "hold":
        received = 0
        async for batch in stream.batches(hold=True):
            await trio.sleep(0.005)
            stream.acknowledge(received := received + len(batch))
    else:
        async for payload in stream:
            await stream.send(payload)


def open_stream(peer, *order):
    return peer.open_stream("publish", json.dumps(order).encode())


async def requests(count, size, peer):
    sent = list(payloads(count, size))
    replies = await peer.request_many("echo", sent, timeout=None)
    assert replies == sent, [reply for reply in replies if isinstance(reply, zt.Error)][:1]


async def one_way(count, size, peer):
    collect = partial(peer.request, "collect", b"[%d, %d]" % (count, size), timeout=None)
    await concurrently(collect, partial(write, partial(peer.send, "events"), count, size))


async def transfer(kind, count, size, peer):
    async def send():
        if kind != "download":
            await write(stream.send, count, size)
        stream.finish()
        await stream.acknowledged(stream.sent_count)

    async def receive():
        if kind in {"download", "echo"}:
            await read_slowly(stream, count, size)
        assert await anext(stream, None) is None

    async with open_stream(peer, kind, count, size) as stream:
        await concurrently(send, receive)


async def many(copies, kind, count, size, peer):
    await concurrently(*copies * [partial(transfer, kind, count, size, peer)])


async def alongside_unread(peer):
    async with AsyncExitStack() as unread:
        for _ in range(50):
            await unread.enter_async_context(open_stream(peer, "download", 1_000, 64 * KIB))
        await transfer("download", 5, 4 * MIB, peer)


async def leaving_early(peer):
    for _ in range(100):
        async with open_stream(peer, "download", 1_000, 64 * KIB) as stream:
            await anext(stream)
    await transfer("download", 5, 4 * MIB, peer)


async def first_results(peer):
    """Abandon more streams than a node may reset in a burst before they are served (W-39)."""
    for _ in range(2_500):
        async with open_stream(peer, "results", 3, 10) as stream:
            stream.finish()
            await anext(stream)


SCENARIOS = {
    "small requests": partial(requests, 3_000, 100),
    "large requests": partial(requests, 40, MIB),
    "small one-way messages": partial(one_way, 20_000, 100),
    "large one-way messages": partial(one_way, 40, MIB),
    **{
        f"{kind} of {name} messages": partial(transfer, kind, count, size)
        for kind in ("upload", "hold", "download", "echo")
        for name, count, size in (("small", 20_000, 100), ("large", 10, 4 * MIB))
    },
    "200 uploads": partial(many, 200, "upload", 4, 64 * KIB),
    "20 echoes": partial(many, 20, "echo", 3, MIB),
    "a download beside 50 unread": alongside_unread,
    "readers that leave early": leaving_early,
    "readers of the first result": first_results,
}


async def server():
    async with zt.open_node("127.0.0.1:0", node_id="server", **SETTINGS) as node:
        serve(node)
        await until_input_ends(node)


async def gateway(broker):
    async with open_gateway("127.0.0.1:0", brokers=[broker], node_id="gateway", **SETTINGS) as made:
        await until_input_ends(made.node)


async def broker(directory):
    topics = Topics(directory)
    async with open_broker("127.0.0.1:0", node_id="broker", topics=topics, **SETTINGS) as made:
        await until_input_ends(made.node)


async def library():
    print(zt.__file__, flush=True)


async def read(subscriber):
    delivery = await anext(subscriber)
    subscriber.acknowledge()
    return delivery


async def subscriber(address):
    """Publish numbers, read them back through two subscriptions in turn, and print them."""
    numbers = []
    async with zt.open_node(None, node_id="client", **SETTINGS) as node:
        peer = await node.connect(address)
        with trio.fail_after(HANG_SECONDS):
            async with pubsub.subscribe(peer, "numbers") as messages:
                for payload in payloads(500, 10_000):
                    await pubsub.publish(peer, "numbers", payload)
                first = [await read(messages) for _ in range(250)]
            numbers += [int(message.payload) for message in first]
            position = first[-1].position
            async with pubsub.subscribe(peer, "numbers", position=position) as messages:
                numbers += [int((await read(messages)).payload) for _ in range(250)]
    print(json.dumps(numbers), flush=True)


async def until_input_ends(node):
    print(node.address, flush=True)
    await trio.to_thread.run_sync(sys.stdin.read)


async def client(address, *callers):
    """Run every scenario with each of ``callers`` ("client", "server") making the calls.

    Prints a JSON object with each run's error, or null if it passed.
    """
    errors = {
        f"{name}, from the {caller}": await attempt(address, name, caller)
        for name in SCENARIOS
        for caller in callers
    }
    errors["a drain"] = await drain(address)
    print(json.dumps(errors), flush=True)


async def drain(address):
    """Drain with requests in flight. Return an error unless they all get their replies."""
    async with zt.open_node(None, node_id="client", **SETTINGS) as node:
        peer = await node.connect(address)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(requests, 100, 100, peer)
            await trio.testing.wait_all_tasks_blocked()
            is_clean = await node.drain(HANG_SECONDS)
    return None if is_clean else "the drain was not clean"


async def attempt(address, name, caller):
    async with zt.open_node(None, node_id="client", **SETTINGS) as node:
        serve(node)
        peer = await node.connect(address, pooled=False)
        try:
            with trio.fail_after(HANG_SECONDS):
                if caller == "client":
                    await SCENARIOS[name](peer)
                else:
                    await peer.request("run", name.encode(), timeout=None)
        except Exception as error:
            return repr(error)
    return None


if __name__ == "__main__":
    logging.disable(logging.WARNING)
    roles = {role.__name__: role for role in (server, gateway, broker, client, subscriber, library)}
    trio.run(roles[sys.argv[1]], *sys.argv[2:])
