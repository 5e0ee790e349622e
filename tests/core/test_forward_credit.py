"""`Stream.forward` passes credit from the last reader back to the first sender (W-104)."""

from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial

import pytest
import trio

import ztransport as zt
from tests.support.waiting import until
from ztransport.testing import crash

WINDOW_BYTES = 256 * 1024
"""The size of a window that has not grown."""
QUARTER = bytes(WINDOW_BYTES // 4)


class Hop:
    """A connection, on which a test holds both ends of each stream."""

    def __init__(self, server, peer, stack):
        self.server, self.peer, self._stack, self._accepted = server, peer, stack, []
        server.handle("echo", lambda message: message.payload)
        server.handle_stream("data", self._keep)

    async def _keep(self, stream):
        self._accepted.append(stream)
        await trio.sleep_forever()

    async def stream(self):
        """Return the opener's end of a new stream, and the other one."""
        opened = await self.peer.open_stream("data")
        self._stack.callback(opened.reset, zt.Rejected(1, "the test has ended"))
        await until(lambda: self._accepted)
        return opened, self._accepted.pop()


@asynccontextmanager
async def hop(limits=None):
    open_node = partial(zt.open_node, cluster="tests", tls=None, drain_timeout=0)
    async with (
        open_node("127.0.0.1:0", node_id="server", limits=limits) as server,
        open_node(None, node_id="client") as client,
        AsyncExitStack() as stack,
    ):
        yield Hop(server, await client.connect(server.address), stack)


class Chain:
    """Two hops, with a relay between them."""

    def __init__(self, first, second, tasks):
        self.first, self.second, self.tasks = first, second, tasks

    async def stream(self):
        """Return the sender and the reader of a forwarded stream, which acknowledges nothing."""
        (sender, source), (sink, reader) = await self.first.stream(), await self.second.stream()
        self.tasks.start_soon(source.forward, sink)
        return sender, reader

    async def settle(self):
        """Let messages and credit travel along both hops, and back."""
        for one in 3 * (self.first, self.second):
            await one.peer.request("echo", b"")

    async def fill(self, sender, message=QUARTER):
        """Send until there is no credit, and return the number of bytes sent."""
        before, count = sender.sent_count, -1
        while sender.sent_count > count:
            count = sender.sent_count
            with trio.CancelScope() as scope:
                async with trio.open_nursery() as sending:
                    sending.start_soon(sender.send_many, 1000 * [message])
                    await self.settle()
                    scope.cancel()
        return (count - before) * len(message)


@asynccontextmanager
async def chain(first=None, second=None):
    async with hop(first) as one, hop(second) as two, trio.open_nursery() as tasks:
        yield Chain(one, two, tasks)
        tasks.cancel_scope.cancel()


async def take(reader, count):
    """Read ``count`` messages, and acknowledge none."""
    taken = []
    async for batch in reader.batches(hold=True):
        taken += batch
        if len(taken) >= count:
            break
    return taken


async def test_w_104_a_paused_reader_has_one_window_for_both_hops():
    async with chain() as relay:
        sender, reader = await relay.stream()
        assert await relay.fill(sender) == WINDOW_BYTES
        await take(reader, 4)
        assert await relay.fill(sender) == 2 * WINDOW_BYTES


@pytest.mark.parametrize("sizes", [[1, 300_000, 1, 4 << 20], [100_000, 200_000]], ids=str)
async def test_w_104_a_large_message_does_not_wait_for_credit_that_the_reader_batches(sizes):
    messages = [bytes(size) for size in sizes]
    async with chain() as relay:
        sender, reader = await relay.stream()
        relay.tasks.start_soon(sender.send_many, messages)
        assert await take(reader, len(messages)) == messages


async def test_w_104_blocked_is_repeated_after_another_streams_credit():
    async with chain() as relay:
        sender, reader = await relay.stream()
        relay.tasks.start_soon(sender.send_many, [b"small", bytes(WINDOW_BYTES)])
        await relay.settle()
        other, other_reader = await relay.second.stream()
        await other.send(b"other")
        await take(other_reader, 1)
        await relay.settle()
        assert len(await take(reader, 2)) == 2


@pytest.mark.parametrize("smaller", ["first", "second"])
async def test_hops_with_different_windows_carry_everything(smaller):
    limits = zt.Limits(connection_bytes_max=4 << 20, message_bytes_max=1 << 16)
    async with chain(**{smaller: limits}) as relay:
        sender, reader = await relay.stream()
        relay.tasks.start_soon(sender.send_many, 200 * [QUARTER])
        assert len(await take(reader, 200)) == 200


async def test_both_directions_flow_at_once():
    messages = [bytes(size) for size in 5 * [10, 400_000, 70_000]]
    async with chain() as relay:
        (near, source), (sink, far) = await relay.first.stream(), await relay.second.stream()
        relay.tasks.start_soon(source.forward, sink)
        relay.tasks.start_soon(sink.forward, source)
        relay.tasks.start_soon(far.forward, far)
        relay.tasks.start_soon(near.send_many, messages)
        assert await take(near, len(messages)) == messages


async def test_two_sources_share_a_sink():
    messages = 5 * [b"small", bytes(200_000)]
    async with chain() as relay:
        sink, reader = await relay.second.stream()
        for _ in range(2):
            sender, source = await relay.first.stream()
            relay.tasks.start_soon(source.forward, sink)
            relay.tasks.start_soon(sender.send_many, messages)
        assert sorted(await take(reader, 20)) == sorted(2 * messages)


async def test_w_104_paused_readers_leave_the_reserve_of_a_shared_connection_free():
    """Together, they have more unread messages than the first hop's budget holds."""
    limits = zt.Limits(connection_bytes_max=4 << 20, message_bytes_max=1 << 18)
    async with chain(first=limits) as relay:
        for _ in range(12):
            sender, _reader = await relay.stream()
            await sender.send(bytes(WINDOW_BYTES))
        sender, reader = await relay.stream()
        relay.tasks.start_soon(sender.send_many, 10 * [QUARTER])
        assert len(await take(reader, 10)) == 10


async def test_w_104_a_finished_sender_gets_its_credit_back():
    limits = zt.Limits(connection_bytes_max=4 << 20, message_bytes_max=1 << 18)
    async with chain(first=limits) as relay:
        for _ in range(8):
            sender, _reader = await relay.stream()
            await sender.send(bytes(WINDOW_BYTES))
            await relay.settle()
            sender.finish()
        sender, _reader = await relay.stream()
        assert await relay.fill(sender) == WINDOW_BYTES


@pytest.mark.parametrize(
    ("end", "error"),
    [("reset", zt.Rejected), ("crash", zt.ConnectionLost), ("own reset", zt.Closed)],
)
async def test_the_end_of_a_full_sink_reaches_the_forwarding_task(end, error):
    async def forward():
        with pytest.raises(error):
            await source.forward(sink)
        failed.set()

    failed = trio.Event()
    async with chain() as relay:
        (sender, source), (sink, reader) = await relay.first.stream(), await relay.second.stream()
        relay.tasks.start_soon(forward)
        await relay.fill(sender)
        relay.tasks.start_soon(sender.send, QUARTER)
        if end == "crash":
            crash(relay.second.server)
        else:
            (reader if end == "reset" else sink).reset(zt.Rejected(1, "no"))
        await failed.wait()


@pytest.mark.parametrize("is_forwarded", [False, True], ids=["read", "forwarded"])
async def test_a_stream_that_leaves_a_paused_sink_flows_again(is_forwarded):
    async with chain() as relay:
        (sender, source), (sink, _) = await relay.first.stream(), await relay.second.stream()
        async with trio.open_nursery() as forwarding:
            forwarding.start_soon(source.forward, sink)
            await relay.fill(sender)
            forwarding.cancel_scope.cancel()
        reader = source
        if is_forwarded:
            sink, reader = await relay.second.stream()
            relay.tasks.start_soon(source.forward, sink)
        relay.tasks.start_soon(sender.send, b"next")
        assert await take(reader, 1) == [b"next"]
