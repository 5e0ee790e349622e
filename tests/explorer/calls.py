"""A handler and a caller for each kind of call, which enter what they do in the ledger."""

from __future__ import annotations

from contextlib import suppress

import ztransport as zt
from tests.explorer.run import LONG_SECONDS

# These subjects are also valid as gRPC methods.
INLINE, TASK, DEFERRED = "t.T/Inline", "t.T/Task", "t.T/Deferred"
ECHO, STORE, PARTS = "t.T/Echo", "t.T/Store", "t.T/Parts"

LARGE = bytes(60_000)
"""Five messages of this size fill a flow's first window."""


def payload(run, entry):
    return entry.key + LARGE if run.is_tiny else entry.key


async def serve(run, node):
    """Register a handler of each kind."""
    working = run.ledger.working

    def inline(message):
        with working(node, message.payload) as key:
            return key

    async def task(message):
        with working(node, message.payload) as key:
            await run.pause(3)
            return key

    def deferred(message):
        reply, key = message.defer(), inline(message)

        async def answer():
            await run.pause()
            reply.send(key)

        run.spawn("a deferred reply", answer)

    node.handle(INLINE, inline)
    node.handle(TASK, task)
    node.handle(DEFERRED, deferred)
    serve_streams(run, node)


def serve_streams(run, node):
    working = run.ledger.working

    async def echo(stream):
        with working(node, stream.metadata["key"]):
            async for message in stream:
                await stream.send(message)

    async def store(stream):
        with working(node, stream.metadata["key"]):
            async for message in stream:
                with working(None, message):
                    await run.pause()

    async def parts(stream):
        with working(node, stream.metadata["key"]):
            while (unit := await stream.receive_parts()) is not None:
                with working(None, unit[0]):
                    run.ledger.check(unit[1:] == [LARGE] * 3, "parts arrive damaged")

    node.handle_stream(ECHO, echo)
    node.handle_stream(STORE, store)
    node.handle_stream(PARTS, parts)


async def request(run, target, subject=TASK, count=2, *, timeout=LONG_SECONDS, **more):
    for _ in range(count):
        entry = run.ledger.entry("request")
        with run.ledger.calling(entry, may_break=timeout < LONG_SECONDS):
            reply = await target.request(subject, payload(run, entry), timeout=timeout, **more)
            run.ledger.check(reply == entry.key, "a request gets another's reply")


async def request_many(run, peer, subject=TASK):
    entries = [run.ledger.entry("request") for _ in range(70 if run.is_tiny else 4)]
    try:
        replies = await peer.request_many(subject, [e.key for e in entries], timeout=LONG_SECONDS)
    except zt.Error as error:
        replies = [error] * len(entries)
    for entry, reply in zip(entries, replies, strict=True):
        if isinstance(reply, zt.Error):
            run.ledger.failed(entry, reply)
        else:
            run.ledger.check(reply == entry.key, "a request gets another's reply")


async def send(run, target, subject=TASK, count=6, *, padding=None, is_ordered=True):
    flow = object() if is_ordered else None
    for _ in range(count):
        with run.ledger.calling(entry := run.ledger.entry("one-way message", flow)):
            entry.refusal = "its send failed or was cancelled"
            message = entry.key + padding if padding else payload(run, entry)
            await target.send(subject, message, timeout=LONG_SECONDS)
            entry.refusal, entry.is_sent = "", True


async def send_all(run, group, addresses, count=6):
    """Send messages that hold one entry's key for each of ``addresses``."""
    for _ in range(count):
        entries = {address: run.ledger.entry("one-way message") for address in addresses}
        message = b" ".join([*(each.key for each in entries.values()), LARGE * run.is_tiny])
        with run.ledger.calling(run.ledger.entry("send_all")):
            for name, error in (await group.send_all("all", message, timeout=LONG_SECONDS)).items():
                entries[name].is_sent = error is None
                entries[name].refusal = "" if error is None else "send_all reported an error"


async def converse(run, target, count=2, *, may_break=False):
    with run.ledger.calling(run.ledger.entry("stream"), may_break=may_break) as entry:
        async with target.open_stream(ECHO, metadata={"key": entry.key}) as stream:
            for _ in range(count):
                await stream.send(message := payload(run, entry))
                run.ledger.check(await anext(stream, None) == message, "an echo differs")
                entry.has_reply = True
            stream.finish()
            run.ledger.check(await anext(stream, None) is None, "a stream has a message too many")


async def upload(run, target, count=6, *, waits=True):
    """Send a stream's messages. Without ``waits``, leave before they are acknowledged."""
    with run.ledger.calling(run.ledger.entry("stream")) as entry:
        items = [run.ledger.entry("stream message", entry.key) for _ in range(count)]
        async with target.open_stream(STORE, metadata={"key": entry.key}) as stream:
            try:
                await stream.send_many([payload(run, item) for item in items])
                stream.finish()
                if waits:
                    await stream.acknowledged(count)
                    await anext(stream, None)
                else:
                    stream.close()
            finally:
                run.ledger.acknowledged(items[: stream.acknowledged_count])


async def call_each_peer(run, node):
    """Make each kind of call to whatever ``node.peers`` lists. Such a peer may refuse them."""
    ledger, peers = run.ledger, ()
    with suppress(zt.Closed):
        peers = node.peers
    for peer in peers:
        with ledger.calling(entry := ledger.entry("one-way message", may_be_refused=True)):
            await peer.send(INLINE, payload(run, entry), timeout=LONG_SECONDS)
            entry.is_sent = True
        with ledger.calling(entry := ledger.entry("request", may_be_refused=True)):
            await peer.request(INLINE, payload(run, entry), timeout=LONG_SECONDS)
        with ledger.calling(entry := ledger.entry("stream", may_be_refused=True)):
            async with peer.open_stream(ECHO, metadata={"key": entry.key}) as stream:
                stream.finish()
                await anext(stream, None)
