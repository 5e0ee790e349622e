"""A baseline of length-prefixed frames over asyncio's Protocol API, on any event loop."""

from __future__ import annotations

import asyncio
import itertools
import time
from collections.abc import AsyncIterator, Callable
from functools import partial
from typing import Any, cast

from comparisons.contenders import awaiting, frames, waiting, waking
from comparisons.contenders.protocol import (
    EACH,
    EVERY_WORK,
    ITERATED,
    WAITING,
    WITH_WAKEUPS,
    Config,
    Sample,
    measure_calls,
    measure_one_way,
    measure_sends,
    negotiated_by_ssl,
)
from comparisons.windows import Phase, repeat

LoopFactory = Callable[[], asyncio.AbstractEventLoop] | None
WRITE_BUFFER_BYTES_MAX = 262_144
READ_BYTES_MAX = 262_144
GATHERED_BYTES_MAX = 65_536


class Reader(asyncio.BufferedProtocol):
    """Reads into one buffer. For a plain `Protocol`, aiofastnet allocates one for each read."""

    _buffer = memoryview(bytearray(READ_BYTES_MAX))
    _receive: Callable[[bytes], None]

    def get_buffer(self, _size_hint: int) -> memoryview:
        return self._buffer

    def buffer_updated(self, count: int) -> None:
        self._receive(self._buffer[:count].tobytes())


class Inbox:
    """Passes one-way messages to a task that reads them with ``async for``.

    That task takes all of them in the next loop iteration, so none pile up.
    """

    def __init__(self) -> None:
        self._payloads: list[bytes] = []
        self.take = self._payloads.append
        self.arrived = asyncio.Event()

    async def __aiter__(self) -> AsyncIterator[bytes]:
        while await self.arrived.wait():
            for payload in self._payloads:
                yield payload
            self._payloads.clear()
            self.arrived.clear()


class Tasks:
    """Starts a task for each request. The replies of one loop iteration leave in one write."""

    def __init__(self, transport: asyncio.WriteTransport, handler: waiting.Handler) -> None:
        self.transport, self._handler = transport, handler
        self._loop = asyncio.get_running_loop()
        self._running: dict[int, asyncio.Task[None]] = {}
        self._out: list[bytes] = []
        self._rest = b""

    def feed(self, data: bytes) -> None:
        """Consume the bytes of one socket read."""
        requests, self._rest = frames.split(self._rest + data if self._rest else data)
        for identity, payload in requests:
            self._running[identity] = self._loop.create_task(self._answer(identity, payload))

    async def _answer(self, identity: int, payload: bytes) -> None:
        reply = await self._handler(payload)
        del self._running[identity]
        header = frames.HEADER.pack(len(reply), identity)
        if not self._out:
            if not self._running:  # Waiting for other replies would cost a loop iteration.
                self.transport.write(header + reply)
                return
            self._loop.call_soon(self._flush)
        self._out += (header, reply)

    def _flush(self) -> None:
        self.transport.write(b"".join(self._out))
        self._out.clear()


class Server(Reader):
    """The server's side of one connection; its first byte selects what it does."""

    def __init__(
        self, tally: frames.Tally, handlers: dict[str, waiting.Handler] | None = None
    ) -> None:
        self._tally = tally
        self._handlers = {
            frames.TASK_MODES[work]: handler for work, handler in (handlers or {}).items()
        }
        self._reader: asyncio.Task[None] | None = None
        self._rest = b""
        self._receive = self._choose

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.Transport", transport)

    def connection_lost(self, _error: Exception | None) -> None:
        if self._reader is not None:
            self._reader.cancel()

    def _choose(self, data: bytes) -> None:
        self._receive = self._receiver(data[:1])
        if len(data) > 1:
            self._receive(data[1:])

    def _receiver(self, mode: bytes) -> Callable[[bytes], None]:
        if mode in self._handlers:
            return Tasks(self.transport, self._handlers[mode]).feed
        if mode == frames.ITERATED_MODE:
            return self._start_reader()
        return {
            frames.CALLS_MODE: self._echo,
            frames.SINK_MODE: frames.Walker(self._tally).feed,
            frames.EACH_MODE: frames.Splitter(self._tally).feed,
            frames.MESSAGES_MODE: frames.Assembler(self._tally).feed,
        }[mode]

    def _start_reader(self) -> Callable[[bytes], None]:
        inbox, tally = Inbox(), self._tally
        splitter = frames.Splitter(inbox)

        async def read() -> None:
            async for payload in inbox:
                tally.take(payload)

        def feed(data: bytes) -> None:
            splitter.feed(data)
            inbox.arrived.set()

        self._reader = asyncio.create_task(read())
        return feed

    def _echo(self, data: bytes) -> None:
        replies, self._rest = frames.echo(self._rest + data if self._rest else data, self._tally)
        if replies:
            self.transport.write(replies)


class Calls(Reader):
    """A client connection with a future for each call in flight."""

    def __init__(self, mode: bytes = frames.CALLS_MODE) -> None:
        self._mode = mode
        self._loop = asyncio.get_running_loop()
        self._waiters: dict[int, asyncio.Future[bytes]] = {}
        self._identities = itertools.count()
        self._out: list[bytes] = []
        self._rest = b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.Transport", transport)
        self.transport.write(self._mode)

    async def call(self, payload: bytes, identity: int | None = None) -> bytes:
        """Send one request and wait for its reply."""
        identity = next(self._identities) if identity is None else identity
        waiter = self._waiters[identity] = self._loop.create_future()
        self._out += (frames.HEADER.pack(len(payload), identity), payload)
        if len(self._waiters) == 1:
            self._flush()  # a lone call has nothing to be batched with
        elif len(self._out) == 2:
            self._loop.call_soon(self._flush)  # batch the calls of this loop iteration
        reply: bytes = await waiter
        return reply

    def _flush(self) -> None:
        if self._out:
            self.transport.write(b"".join(self._out))
            self._out.clear()

    def _receive(self, data: bytes) -> None:
        replies, self._rest = frames.split(self._rest + data if self._rest else data)
        for identity, payload in replies:
            waiter = self._waiters.pop(identity)
            if not waiter.done():
                waiter.set_result(payload)


class Batches(Reader):
    """A client connection that has one batch of requests in flight."""

    def __init__(self, mode: bytes) -> None:
        self._mode = mode
        self._complete = asyncio.Event()
        self._left = 0
        self._rest = b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.Transport", transport)
        self.transport.write(self._mode)

    async def call(self, payloads: list[bytes]) -> None:
        """Send the requests in one write, and wait for all replies."""
        self._left = len(payloads)
        self._complete.clear()
        self.transport.write(frames.batch(payloads))
        await self._complete.wait()

    def _receive(self, data: bytes) -> None:
        replies, self._rest = frames.split(self._rest + data if self._rest else data)
        self._left -= len(replies)
        if not self._left:
            self._complete.set()


class Sender(asyncio.Protocol):
    """A client connection that only sends, with backpressure from the transport's buffer."""

    def __init__(self, mode: bytes) -> None:
        self._mode = mode
        self._out = bytearray()
        self._writable = asyncio.Event()
        self._writable.set()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.Transport", transport)
        self.transport.set_write_buffer_limits(high=WRITE_BUFFER_BYTES_MAX)
        self.transport.write(self._mode)

    def pause_writing(self) -> None:
        self._writable.clear()

    def resume_writing(self) -> None:
        self._writable.set()

    async def send_gathered(self, payload: bytes) -> None:
        """Send one message, batched into one write with the others of this loop iteration."""
        out = self._out
        if not out:
            asyncio.get_running_loop().call_soon(self._flush)
        out += frames.HEADER.pack(len(payload), 0)
        out += payload
        if len(out) >= GATHERED_BYTES_MAX:
            self._flush()
            await self._writable.wait()

    def _flush(self) -> None:
        if self._out:
            self.transport.write(bytes(self._out))
            self._out.clear()

    async def send(self, blob: bytes, messages: int, phase: Phase) -> None:
        """Write a prebuilt batch of `messages` frames repeatedly until `phase.end_ns`."""
        write, writable, end = self.transport.write, self._writable, phase.end_ns
        while time.perf_counter_ns() < end:
            write(blob)
            phase.sent += messages
            if not writable.is_set():
                await writable.wait()


class ProtocolContender:
    """The baseline transport built on asyncio's Protocol API, on the loop of `loop_factory`."""

    def __init__(self, loop_factory: LoopFactory = None) -> None:
        self._loop_factory = loop_factory

    def serve(self, config: Config, ready: Callable[[int], None]) -> None:
        """Serve until the process is ended."""
        with asyncio.Runner(loop_factory=self._loop_factory) as runner:
            runner.run(_serve(config, ready))

    def drive(self, config: Config) -> Sample:
        """Run the client for the workload in `config`, and return its last measurement."""
        with asyncio.Runner(loop_factory=self._loop_factory) as runner:
            return runner.run(_drive(config))


async def _serve(config: Config, ready: Callable[[int], None]) -> None:
    tally, database = frames.Tally(), waiting.AsyncioDatabase()
    handlers = waiting.of_rivals(database.query, asyncio.sleep)
    server = await asyncio.get_running_loop().create_server(
        partial(Server, tally, handlers), config.host, 0, ssl=config.server_context()
    )
    ready(server.sockets[0].getsockname()[1])
    await asyncio.gather(server.serve_forever(), database.serve())


async def open_client(config: Config, protocol: Callable[[], asyncio.BaseProtocol]) -> Any:
    """Connect to the configured server, and return the connection's instance of `protocol`."""
    _, made = await asyncio.get_running_loop().create_connection(
        protocol, config.host, config.port, ssl=config.client_context()
    )
    return made


async def _drive(config: Config) -> Sample:
    if config.work in WAITING:
        return await _drive_batches(config)
    if config.work in WITH_WAKEUPS:
        return await _drive_waking(config)
    calls: Calls = await open_client(config, Calls)
    if EVERY_WORK[config.work].callers:
        sample = await awaiting.measure_calls(config, calls.call)
    else:
        sample = await _drive_one_way(config, calls)
    sample.negotiated = negotiated_by_ssl(calls.transport.get_extra_info("ssl_object"))
    calls.transport.abort()
    return sample


async def _drive_batches(config: Config) -> Sample:
    work = EVERY_WORK[config.work]
    batches: Batches = await open_client(config, partial(Batches, frames.TASK_MODES[config.work]))
    call = partial(batches.call, [bytes(work.payload_bytes)] * work.batch)
    sample = await measure_calls(config, partial(repeat, call), work.batch)
    sample.negotiated = negotiated_by_ssl(batches.transport.get_extra_info("ssl_object"))
    batches.transport.abort()
    return sample


async def _drive_waking(config: Config) -> Sample:
    transports = []

    async def connect() -> waking.Call:
        calls: Calls = await open_client(config, partial(Calls, frames.WAKE_MODES[config.work]))
        transports.append(calls.transport)
        return calls.call

    sample = await waking.measure(config, connect)
    sample.negotiated = negotiated_by_ssl(transports[0].get_extra_info("ssl_object"))
    for transport in transports:
        transport.abort()
    return sample


async def _drive_one_way(config: Config, calls: Calls) -> Sample:
    work, received = EVERY_WORK[config.work], partial(calls.call, b"", frames.COUNT_ID)
    if config.work in (EACH, ITERATED):
        mode = frames.EACH_MODE if config.work == EACH else frames.ITERATED_MODE
        sender: Sender = await open_client(config, partial(Sender, mode))
        sample = await measure_sends(config, sender.send_gathered, received)
    else:
        mode = frames.MESSAGES_MODE if work.is_bulk else frames.SINK_MODE
        sender = await open_client(config, partial(Sender, mode))
        size = work.payload_bytes
        send = partial(sender.send, frames.blob(size), frames.blob_messages(size))
        sample = await measure_one_way(config, send, received)
    sender.transport.abort()
    return sample
