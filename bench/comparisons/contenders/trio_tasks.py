"""The rival for `async def` handlers under Trio: a task for each request, on Trio's streams."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import trio

from comparisons.contenders import frames, trio_streams, waiting
from comparisons.contenders.asyncio_protocol import ProtocolContender
from comparisons.contenders.protocol import ALL_WORKS, WAKING, Config, Sample, measure_calls
from comparisons.contenders.trio_database import TrioDatabase
from comparisons.contenders.trio_streams import Stream
from comparisons.windows import repeat

READ_BYTES_MAX = 262_144


def serve(config: Config, ready: Callable[[int], None]) -> None:
    """Serve until the process is ended."""
    trio.run(_serve, config, ready)


def drive(config: Config) -> Sample:
    """Run the client for the workload in `config`, and return its last measurement."""
    if config.work in WAKING:
        return ProtocolContender().drive(config)  # Only the server is compared.
    return trio.run(_drive, config)


async def _serve(config: Config, ready: Callable[[int], None]) -> None:
    database = TrioDatabase()
    by_mode = {
        frames.TASK_MODES[work]: partial(
            _reply_in_tasks if work in WAKING else _start_tasks, handler
        )
        for work, handler in waiting.of_rivals(database.query, trio.sleep).items()
    }

    async def serve_stream(stream: Stream) -> None:
        await by_mode[bytes(await stream.receive_some(1))](stream)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(database.serve)
        await trio_streams.listen(config, ready, serve_stream)


async def _start_tasks(handler: waiting.Handler, stream: Stream) -> None:
    """Start a task for each request. The replies of one loop iteration leave in one write."""
    out: list[bytes] = []
    writer, rest = trio.lowlevel.ParkingLot(), b""

    async def answer(identity: int, payload: bytes) -> None:
        reply = await handler(payload)
        if not out:
            writer.unpark()
        out.extend((frames.HEADER.pack(len(reply), identity), reply))

    async def write() -> None:
        while True:
            if not out:
                await writer.park()
            data = b"".join(out)
            out.clear()
            await stream.send_all(data)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(write)
        while data := await stream.receive_some(READ_BYTES_MAX):
            requests, rest = frames.split(rest + data if rest else bytes(data))
            for identity, payload in requests:
                nursery.start_soon(answer, identity, payload)
        nursery.cancel_scope.cancel()


async def _reply_in_tasks(handler: waiting.Handler, stream: Stream) -> None:
    """Reply from each request's task. With one request at a time, sending needs no lock."""
    rest = b""

    async def answer(identity: int, payload: bytes) -> None:
        await stream.send_all(frames.frame(identity, await handler(payload)))

    async with trio.open_nursery() as nursery:
        while data := await stream.receive_some():
            requests, rest = frames.split(rest + data if rest else bytes(data))
            for identity, payload in requests:
                nursery.start_soon(answer, identity, payload)


async def _drive(config: Config) -> Sample:
    work = ALL_WORKS[config.work]
    stream = await trio_streams.connect(config, frames.TASK_MODES[config.work])
    payloads = [bytes(work.payload_bytes)] * work.batch

    async def call() -> None:
        await stream.send_all(frames.batch(payloads))
        left, rest = len(payloads), b""
        while left:
            if not (data := await stream.receive_some(READ_BYTES_MAX)):
                raise ConnectionError("the server closed the connection before it replied")
            replies, rest = frames.split(rest + data if rest else bytes(data))
            left -= len(replies)

    sample = await measure_calls(config, partial(repeat, call), work.batch)
    sample.negotiated = trio_streams.negotiated(stream)
    await trio.aclose_forcefully(stream)
    return sample
