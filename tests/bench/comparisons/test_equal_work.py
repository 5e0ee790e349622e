"""The rivals with a task for each request: the bare one parses, and the other does equal work."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from comparisons.contenders import asyncio_protocol, frames, rpc, waiting
from comparisons.contenders.protocol import WITH_TASKS

ECHO, FAIL, HANG, IGNORE = range(4)
MINUTE_MS = 60_000


class Caller:
    """A connection to a server of `_rpc`, and what that server's waiting handlers report."""

    def __init__(self):
        self.events = asyncio.Queue()

    async def echo(self, payload):
        return payload

    async def fail(self, _payload):
        raise ValueError("no such order")

    async def hang(self, _payload):
        self.events.put_nowait("started")
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            self.events.put_nowait("cancelled")
            raise

    async def ignore(self, payload):
        try:
            return await self.hang(payload)
        except asyncio.CancelledError:
            return b"late"

    def send(self, identity, subject, payload=b"", timeout_ms=MINUTE_MS):
        self.writer.write(rpc.frame(identity, subject, payload, timeout_ms))

    async def reply(self):
        header = await self.reader.readexactly(rpc.HEADER_BYTES)
        length, identity, status, _ = rpc.HEADER.unpack(header)
        return identity, status, await self.reader.readexactly(length)


@asynccontextmanager
async def connected(protocol):
    server = await asyncio.get_running_loop().create_server(protocol, "127.0.0.1", 0)
    async with server, asyncio.timeout(30):
        reader, writer = await asyncio.open_connection(*server.sockets[0].getsockname())
        try:
            yield reader, writer
        finally:
            writer.transport.abort()


def run(scenario):
    """Run ``scenario(caller)`` against a new server of `_rpc`, which must end with no call left."""

    async def main():
        caller, errors, closed = Caller(), [], asyncio.Event()
        asyncio.get_running_loop().set_exception_handler(lambda _, error: errors.append(error))

        class Server(rpc.Server):
            def connection_lost(self, error):
                super().connection_lost(error)
                closed.set()

        caller.server = Server(
            dict(enumerate([caller.echo, caller.fail, caller.hang, caller.ignore]))
        )
        async with connected(lambda: caller.server) as (caller.reader, caller.writer):
            await scenario(caller)
            caller.writer.transport.abort()
            await closed.wait()
        assert (errors, caller.server._running) == ([], {})

    asyncio.run(main())


def test_each_subject_reaches_its_handler_and_errors_become_replies():
    async def scenario(caller):
        for identity, subject in enumerate((ECHO, FAIL, 99, ECHO)):
            caller.send(identity, subject, b"%d" % identity)
        assert sorted([await caller.reply() for _ in range(4)]) == [
            (0, rpc.OK, b"0"),
            (1, rpc.FAILED, b"ValueError('no such order')"),
            (2, rpc.NO_HANDLER, b""),
            (3, rpc.OK, b"3"),
        ]

    run(scenario)


@pytest.mark.parametrize("subject", [HANG, IGNORE])
def test_a_cancelled_call_stops_its_handler_and_gets_no_reply(subject):
    async def scenario(caller):
        caller.send(1, subject)
        assert await caller.events.get() == "started"
        caller.send(1, rpc.CANCEL)
        assert await caller.events.get() == "cancelled"
        caller.send(2, ECHO)
        assert await caller.reply() == (2, rpc.OK, b"")

    run(scenario)


def test_a_caller_that_leaves_cancels_its_handlers():
    async def scenario(caller):
        caller.send(1, HANG)
        assert await caller.events.get() == "started"
        caller.writer.close()
        assert await caller.events.get() == "cancelled"

    run(scenario)


def test_a_deadline_cancels_its_handler_but_does_not_outlive_its_call():
    async def scenario(caller):
        caller.send(1, ECHO, timeout_ms=10)
        caller.send(2, HANG, timeout_ms=20)
        assert await caller.reply() == (1, rpc.OK, b"")
        assert await caller.reply() == (2, rpc.EXPIRED, b"")
        assert [await caller.events.get() for _ in range(2)] == ["started", "cancelled"]

    run(scenario)


def test_only_a_call_beyond_the_limit_is_refused():
    async def scenario(caller):
        for identity in range(rpc.CALLS_MAX + 1):
            caller.send(identity, HANG)
        assert await caller.reply() == (rpc.CALLS_MAX, rpc.OVERLOADED, b"")
        caller.send(0, rpc.CANCEL)
        caller.send(0, ECHO)
        assert await caller.reply() == (0, rpc.OK, b"")

    run(scenario)


def test_only_a_message_beyond_the_limit_closes_the_connection():
    async def scenario(caller):
        caller.send(1, ECHO, largest := bytes(rpc.MESSAGE_BYTES_MAX))
        assert await caller.reply() == (1, rpc.OK, largest)
        caller.writer.write(rpc.HEADER.pack(len(largest) + 1, 2, ECHO, MINUTE_MS))
        assert await caller.reader.read() == b""

    run(scenario)


def test_the_id_of_a_running_call_closes_the_connection():
    async def scenario(caller):
        caller.send(1, HANG)
        caller.send(1, ECHO)
        assert await caller.reader.read() == b""

    run(scenario)


@pytest.mark.parametrize("work", WITH_TASKS)
def test_the_bare_rival_hands_each_frames_payload_to_the_handler(work):
    async def shout(payload):
        return payload.upper() + b"!"

    async def main():
        handlers = dict.fromkeys(waiting.of_rivals(None, None), shout)
        server = asyncio_protocol.Server(frames.Tally(), handlers)
        async with connected(lambda: server) as (reader, writer):
            writer.write(frames.TASK_MODES[work])
            for batch in ([b"a"], [b"b", b"c"]):
                writer.write(frames.batch(batch))
                replies = frames.batch([await shout(one) for one in batch])
                assert await reader.readexactly(len(replies)) == replies
            server.transport.abort()

    asyncio.run(main())
