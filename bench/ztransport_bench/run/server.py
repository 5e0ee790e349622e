"""The server that runs the user's handler: a process of its own, under Trio or asyncio.

It prints its address as a line of JSON and serves until it is killed. With `--check` it calls the
handler a few times instead, and prints which event loop can run it and how long a call takes. The
first failure of the handler is written beside the job's file, with its traceback.
"""

from __future__ import annotations

import argparse
import asyncio
import inspect
import json
import logging
import math
import os
import pickle
import sys
import time
import traceback
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

import trio

import ztransport as zt
from ztransport import serving
from ztransport.broker import Broker, open_broker
from ztransport_bench.host.processes import BenchError
from ztransport_bench.plan.handler import Handler

__all__ = ["SUBJECT", "Job", "failure_file"]

SUBJECT = "work"
CHECK_CALLS, TIMEOUT_S = 3, 5.0
OWN_FRAMES = (
    str(Path(__file__).parents[1]),
    "<frozen importlib",
    str(Path(inspect.__file__).with_name("importlib")),
)

Function = Callable[..., Any]
T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class Job:
    """A handler and one message for it. `skip` bytes of a published message are timestamps."""

    handler: Handler
    sample: bytes
    publishes: bool
    skip: int


@dataclass(frozen=True, slots=True)
class Published:
    """What a handler gets of a published message."""

    payload: bytes
    metadata: Any
    peer: Any
    subject: str = "publish"


class Failures(logging.Handler):
    """Keeps the first exception of the handler, also one that only the node sees."""

    def __init__(self, file: Path) -> None:
        super().__init__(logging.ERROR)
        self.file = file

    def emit(self, record: logging.LogRecord) -> None:
        """Take what the node logs, such as a reply that is not bytes."""
        if record.exc_info and record.exc_info[1]:
            self.keep(record.exc_info[1])

    def keep(self, error: BaseException) -> None:
        """Write an exception in one line, and its traceback without our own frames."""
        if not self.file.exists():
            shown = traceback.TracebackException.from_exception(error)
            shown.stack[:] = [one for one in shown.stack if not one.filename.startswith(OWN_FRAMES)]
            cause = f"{type(error).__name__}: {error}".splitlines()[0]
            trace = "".join(shown.format()) if shown.stack or isinstance(error, SyntaxError) else ""
            self.file.write_text(f"{cause}\n{trace}", "utf-8", "backslashreplace")

    def watched(self, function: Function) -> Function:
        """A function that does the same, and whose exceptions are kept."""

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
    """Where a server leaves the traceback of its handler."""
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


async def _serve(job: Job, handle: Function, options: argparse.Namespace, say: Function) -> None:
    tls = serving.tls_of(options)
    opening: Function = open_broker if job.publishes else zt.open_node
    async with opening(options.listen, cluster=options.cluster, node_id="server", tls=tls) as made:
        node = made.node if job.publishes else made
        node.handle("echo", lambda message: message.payload)
        if job.publishes:
            node.handle_stream("publish", partial(_publish, made, handle, job.skip))
        else:
            node.handle(SUBJECT, handle)
        say({"address": node.address})
        await (trio.Event() if job.handler.loop == "trio" else asyncio.Event()).wait()


async def _publish(broker: Broker, handle: Function, skip: int, stream: zt.Stream) -> None:
    """Queue what is published as the broker does, each message after the handler has seen it."""
    queued, metadata, peer = 0, stream.metadata, stream.peer
    with broker.topics.using(stream.payload, metadata) as partition:
        async for batch in stream.batches(hold=True):
            for payload in batch:
                if inspect.isawaitable(result := handle(Published(payload[skip:], metadata, peer))):
                    await result
            taken = partition.append(batch)
            queued += taken
            stream.acknowledge(queued)
            if taken < len(batch):
                raise zt.Overloaded("the queue is full")


async def _timed(job: Job, handle: Function) -> dict[str, float]:
    """The least time that a call takes, and for how much of it no other call can run."""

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
        for _ in range(CHECK_CALLS):
            begin, used = time.perf_counter(), time.thread_time()
            await peer.request(SUBJECT, job.sample, timeout=TIMEOUT_S)
            seconds = min(seconds, time.perf_counter() - begin)
            cpu_s = min(cpu_s, time.thread_time() - used)
    is_concurrent = _is_async(handle) and not job.publishes
    return {"seconds": seconds, "busy_s": cpu_s if is_concurrent else seconds}


def _check(job: Job, handle: Function, failures: Failures) -> dict[str, object]:
    """Find a loop that can run the handler. An awaitable belongs to one and fails in the other."""
    loops = ["asyncio", "trio"] if _is_async(handle) else ["trio", "asyncio"]
    errors = []
    for loop in [job.handler.loop] if job.handler.loop else loops:
        try:
            timed = _run(loop, partial(_timed, job, handle))
        except zt.Error as error:
            errors.append(error)
        else:
            failures.file.unlink(missing_ok=True)
            return {"loop": loop, **timed}
    return {"error": f"--handler {job.handler.name} does not answer: {errors[0]}"}


def main() -> None:
    """Serve, or check."""
    parser = serving.options("server", "Run the handler of a benchmark.")
    parser.add_argument("job", type=Path)
    parser.add_argument("--check", action="store_true")
    options = parser.parse_args()
    # What the handler prints must not reach the runner, which reads JSON here.
    answers = os.dup(sys.stdout.fileno())
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())

    def say(answer: object) -> None:
        os.write(answers, json.dumps(answer).encode() + b"\n")

    job: Job = pickle.loads(options.job.read_bytes())
    failures = Failures(failure_file(options.job))
    try:
        handle = failures.watched(job.handler.load())
    except (Exception, SystemExit) as error:
        if not isinstance(error, BenchError):
            failures.keep(error)
        say({"error": str(error)})
        return
    logging.getLogger("ztransport").addHandler(failures)
    if options.check:
        say(_check(job, handle, failures))
    else:
        _run(job.handler.loop, partial(_serve, job, handle, options, say))


if __name__ == "__main__":
    main()
