"""A baseline of length-prefixed frames over asyncio's Protocol API, on any event loop."""

from __future__ import annotations

import asyncio
import itertools
import time
from collections.abc import Callable
from functools import partial
from typing import Any, cast

from ztransport_bench.comparisons.contenders import awaiting, frames
from ztransport_bench.comparisons.contenders.protocol import (
    EACH,
    EVERY_WORK,
    Config,
    Sample,
    measure_one_way,
    measure_sends,
    negotiated_by_ssl,
)
from ztransport_bench.comparisons.windows import Phase

LoopFactory = Callable[[], asyncio.AbstractEventLoop] | None
WRITE_BUFFER_BYTES_MAX = 262_144
READ_BYTES_MAX = 262_144
GATHERED_BYTES_MAX = 65_536


class _Reader(asyncio.BufferedProtocol):
    """Reads into one buffer. For a plain `Protocol`, aiofastnet allocates one for each read."""

    _buffer = memoryview(bytearray(READ_BYTES_MAX))
    _receive: Callable[[bytes], None]

    def get_buffer(self, _size_hint: int) -> memoryview:
        return self._buffer

    def buffer_updated(self, count: int) -> None:
        self._receive(self._buffer[:count].tobytes())


class Server(_Reader):
    """The server's side of one connection; its first byte selects echoing or counting."""

    def __init__(self, tally: frames.Tally) -> None:
        self._tally = tally
        self._rest = b""
        self._receive = self._choose

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)

    def _choose(self, data: bytes) -> None:
        modes = {
            frames.CALLS_MODE: self._echo,
            frames.SINK_MODE: frames.Walker(self._tally).feed,
            frames.EACH_MODE: frames.Splitter(self._tally).feed,
            frames.MESSAGES_MODE: frames.Assembler(self._tally).feed,
        }
        self._receive = modes[data[:1]]
        if len(data) > 1:
            self._receive(data[1:])

    def _echo(self, data: bytes) -> None:
        replies, self._rest = frames.echo(self._rest + data if self._rest else data, self._tally)
        if replies:
            self._transport.write(replies)


class Calls(_Reader):
    """A client connection with a future for each call in flight."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._waiters: dict[int, asyncio.Future[bytes]] = {}
        self._identities = itertools.count()
        self._out: list[bytes] = []
        self._rest = b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.Transport", transport)
        self.transport.write(frames.CALLS_MODE)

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
    tally = frames.Tally()
    server = await asyncio.get_running_loop().create_server(
        partial(Server, tally), config.host, 0, ssl=config.server_context()
    )
    ready(server.sockets[0].getsockname()[1])
    await server.serve_forever()


async def _connect(config: Config, protocol: Callable[[], asyncio.BaseProtocol]) -> Any:
    _, made = await asyncio.get_running_loop().create_connection(
        protocol, config.host, config.port, ssl=config.client_context()
    )
    return made


async def _drive(config: Config) -> Sample:
    calls: Calls = await _connect(config, Calls)
    if EVERY_WORK[config.work].callers:
        sample = await awaiting.measure_calls(config, calls.call)
    else:
        sample = await _drive_one_way(config, calls)
    sample.negotiated = negotiated_by_ssl(calls.transport.get_extra_info("ssl_object"))
    calls.transport.abort()
    return sample


async def _drive_one_way(config: Config, calls: Calls) -> Sample:
    work, received = EVERY_WORK[config.work], partial(calls.call, b"", frames.COUNT_ID)
    if config.work == EACH:
        sender: Sender = await _connect(config, partial(Sender, frames.EACH_MODE))
        sample = await measure_sends(config, sender.send_gathered, received)
    else:
        mode = frames.MESSAGES_MODE if work.is_bulk else frames.SINK_MODE
        sender = await _connect(config, partial(Sender, mode))
        size = work.payload_bytes
        send = partial(sender.send, frames.blob(size), frames.blob_messages(size))
        sample = await measure_one_way(config, send, received)
    sender.transport.abort()
    return sample
