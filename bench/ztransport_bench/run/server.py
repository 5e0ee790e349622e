"""The server process that runs the user's handler, under Trio or asyncio.

It prints its address as a line of JSON and serves until it is killed. With `--check` it calls the
handler a few times instead, and prints which event loop can run it and how long a call blocks. The
handler's first failure is written to `failure_file`, with its traceback.
"""

from __future__ import annotations

import argparse
import asyncio
import inspect
import itertools
import logging
import math
import pickle
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

import trio

import ztransport as zt
from ztransport import serving
from ztransport.broker import Broker, open_broker
from ztransport_bench.host.errors import BenchError
from ztransport_bench.plan.handler import Handler
from ztransport_bench.plan.settings import TIMESTAMP_BYTES
from ztransport_bench.run import user_code
from ztransport_bench.run.order_broker import LIMITS

__all__ = ["LIMITS", "SUBJECT", "Job", "failure_file"]

SUBJECT = "work"
CHECK_CALLS, TIMEOUT_S = 3, 5.0
BLOCKED_S_MIN = 2e-4
"""If the user's handler blocks for less than this, the time counts as 0: the few trial calls cannot
distinguish it from noise.
"""
REJECTIONS = (zt.Rejected, zt.Overloaded)
"""Errors that a handler raises on purpose. They count as replies, not as failures."""
REJECTED, SHED = 0x80, 0x40
"""The flags that tell the load generator that the handler rejected a published message, and that it
did so with `Overloaded`. They are set in the last byte of the timestamps that start the payload.
"""

Function = Callable[..., Any]
T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class Job:
    """A handler with sample messages. Published payloads begin with `skip` timestamp bytes."""

    handler: Handler
    samples: tuple[bytes, ...]
    metadata: dict[str, bytes]
    publishes: bool
    skip: int
    method: str | None = None
    is_cluster: bool = False


@dataclass(frozen=True, slots=True)
class Published:
    """The message object that a handler receives in the publish pattern."""

    payload: bytes
    metadata: Any
    peer: Any
    subject: str = "publish"


class Failures(logging.Handler):
    """Saves the handler's first exception to a file, including one that only the node logs."""

    def __init__(self, file: Path) -> None:
        super().__init__(logging.ERROR)
        self.file = file

    def emit(self, record: logging.LogRecord) -> None:
        """Save an exception that the node logs, such as for a reply that is not bytes."""
        if record.exc_info and record.exc_info[1]:
            self.keep(record.exc_info[1])

    def keep(self, error: BaseException) -> None:
        """Save an exception, unless it is a deliberate rejection or another was saved before."""
        if not isinstance(error, REJECTIONS) and not self.file.exists():
            self.save(user_code.described(error))

    def save(self, text: str) -> None:
        """Save the description of a failure, in place of an earlier one."""
        self.file.write_text(text, "utf-8", "backslashreplace")

    def take(self) -> str:
        """Remove and return the saved failure; empty if there is none."""
        text = self.file.read_text("utf-8") if self.file.exists() else ""
        self.file.unlink(missing_ok=True)
        return text

    def watched(self, function: Function) -> Function:
        """Wrap a sync or async function so that its exceptions are saved and re-raised."""

        def call(message: object) -> Any:
            try:
                return function(message)
            except (Exception, SystemExit) as error:
                self.keep(error)
                raise

        async def call_async(message: object) -> Any:
            try:
                return await function(message)
            except (Exception, SystemExit) as error:
                self.keep(error)
                raise

        return call_async if _is_async(function) else call


def failure_file(job_file: Path) -> Path:
    """Return the file in which a server saves its handler's traceback."""
    return job_file.with_suffix(".failure")


def _is_async(function: Function) -> bool:
    return any(map(inspect.iscoroutinefunction, (function, type(function).__call__)))


def _run(loop: str | None, main: Callable[[], Awaitable[T]]) -> T:
    async def coroutine() -> T:
        return await main()

    if loop == "uvloop":
        import uvloop

        return uvloop.run(coroutine())
    return asyncio.run(coroutine()) if loop == "asyncio" else trio.run(coroutine)


async def _serve(job: Job, handle: Function, options: argparse.Namespace, reply: Function) -> None:
    tls = serving.tls_of(options)
    is_broker = job.publishes or (job.is_cluster and job.handler.loop == "trio")
    opening: Function = open_broker if is_broker else zt.open_node
    names = {"cluster": options.cluster, "node_id": "server"}
    async with opening(options.listen, **names, tls=tls, limits=zt.Limits(**LIMITS)) as made:
        node = made.node if is_broker else made
        node.handle("echo", lambda message: message.payload)
        if job.publishes:
            node.handle_stream("publish", partial(_publish, made, handle, job.skip))
        else:
            node.handle(SUBJECT, handle)
        reply({"address": node.address})
        await (trio.Event() if job.handler.loop == "trio" else asyncio.Event()).wait()


async def _publish(broker: Broker, handle: Function, skip: int, stream: zt.Stream) -> None:
    """Queue published messages as the broker does, but pass each to the handler first."""
    queued, metadata, peer = 0, stream.metadata, stream.peer
    with broker.topics.using(stream.payload, metadata) as partition:
        async for batch in stream.batches(hold=True):
            for index, payload in enumerate(batch):
                try:
                    result = handle(Published(payload[skip:], metadata, peer))
                    if inspect.isawaitable(result):
                        await result
                except REJECTIONS as error:  # deliver only the timestamps, with their flags
                    *stamps, last = payload[:TIMESTAMP_BYTES]
                    flags = REJECTED | SHED * isinstance(error, zt.Overloaded)
                    batch[index] = bytes([*stamps, last | flags])
            taken = partition.append(batch)
            queued += taken
            stream.acknowledge(queued)
            if taken < len(batch):
                raise zt.Overloaded("the queue is full")


async def _timed(job: Job, handle: Function, samples: Iterator[bytes]) -> dict[str, float]:
    """Time the user's handler: how long a call blocks other calls, and its part without CPU use."""

    async def discarding(message: zt.Message) -> None:
        if inspect.isawaitable(result := handle(message)):
            await result

    seconds = cpu_s = math.inf
    async with (
        zt.open_node("127.0.0.1:0", cluster="check", node_id="server", tls=None) as server,
        zt.open_node(None, cluster="check", node_id="client", tls=None) as client,
    ):
        server.handle(SUBJECT, discarding if job.publishes else handle)
        peer = await client.connect(server.address)
        for sample in itertools.islice(samples, CHECK_CALLS):
            begin, used = time.perf_counter(), time.thread_time()
            with suppress(*REJECTIONS):
                await peer.request(SUBJECT, sample, metadata=job.metadata, timeout=TIMEOUT_S)
            seconds = min(seconds, time.perf_counter() - begin)
            cpu_s = min(cpu_s, time.thread_time() - used)
    busy_s = cpu_s if _is_async(handle) and not job.publishes else seconds
    blocked_s = busy_s - cpu_s
    return {"busy_s": busy_s, "blocked_s": blocked_s if blocked_s >= BLOCKED_S_MIN else 0.0}


def _check(job: Job, handle: Function, failures: Failures) -> dict[str, object]:
    """Find an event loop that can run the handler: its awaitables may work in only one."""
    loops = ["asyncio", "trio"] if _is_async(handle) and not job.is_cluster else ["trio", "asyncio"]
    errors, tracebacks, samples = [], dict[str, str](), itertools.cycle(job.samples)
    for loop in [job.handler.loop] if job.handler.loop else loops:
        try:
            timed = _run(loop, partial(_timed, job, handle, samples))
        except zt.Error as error:
            errors.append(error)
            tracebacks[loop] = failures.take()
        else:
            failures.take()
            return {"loop": loop, "code": user_code.digest(), **timed}
    if any(tracebacks.values()):
        causes = zip(tracebacks.items(), errors, strict=True)
        failures.save(_by_loop({loop: text or str(error) for (loop, text), error in causes}))
    return {"error": f"{job.handler.title} does not answer: {errors[0]}"}


def _by_loop(causes: dict[str, str]) -> str:
    """Join each event loop's failure, since the wrong loop's would hide the handler's own."""
    first, *others = causes.values()
    if all(other == first for other in others):
        return first
    return "\n".join(f"under {loop}: {cause.rstrip()}" for loop, cause in causes.items())


def main() -> None:
    """Run the server, or with `--check` test the user's handler."""
    parser = serving.options("server", "Run the handler of a benchmark.")
    parser.add_argument("job", type=Path)
    parser.add_argument("--check", action="store_true")
    options = parser.parse_args()
    reply = user_code.answering()
    job: Job = pickle.loads(options.job.read_bytes())
    failures = Failures(failure_file(options.job))
    try:
        handle = failures.watched(job.handler.load())
    except (Exception, SystemExit) as error:
        if not isinstance(error, BenchError):
            failures.keep(error)
        reply({"error": str(error)})
        return
    logging.getLogger("ztransport").addHandler(failures)
    if options.check:
        reply(_check(job, handle, failures))
    else:
        _run(job.handler.loop, partial(_serve, job, handle, options, reply))


if __name__ == "__main__":
    main()
