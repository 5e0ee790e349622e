"""Hands work between an event loop and the threads of synchronous servicers, in batches.

Waking a thread or a loop costs more than a short servicer. So each direction has a queue, and its
consumer is woken only if no wake-up is already pending.
"""

from __future__ import annotations

import asyncio
import functools
import logging
import os
import queue
import sys
import threading
import time
from collections import deque
from collections.abc import Callable
from concurrent.futures import Executor, Future, ThreadPoolExecutor
from contextlib import suppress
from typing import Final, TypeAlias

import sniffio

from ztransport._core.node import Node
from ztransport._errors import ConfigurationError
from ztransport._ztransport import Wakeup

Job: TypeAlias = Callable[[], object]

THREADS: Final = 64
"""The size of the shared thread pool, which serves servers that were given no pool."""

RUNNER_SECONDS: Final = 0.005
"""How long one pool task keeps running queued calls before it gives its thread back, so that the
pool's other users are not starved.
"""

_logger = logging.getLogger("ztransport")


@functools.cache
def shared_pool() -> Executor:
    """Return the thread pool that is shared by all servers that were not given their own."""
    return ThreadPoolExecutor(THREADS, thread_name_prefix="ztransport-grpc")


# A forked child lacks the pool's threads, but the pool would still count on them.
os.register_at_fork(after_in_child=shared_pool.cache_clear)


def check_pool(pool: Executor | None) -> None:
    """Refuse a process pool, to which a call's context cannot be sent."""
    processes = sys.modules.get("concurrent.futures.process")  # Importing it takes 10 ms.
    if processes is not None and isinstance(pool, processes.ProcessPoolExecutor):
        raise ConfigurationError(
            "servicers cannot run in a ProcessPoolExecutor: pass a ThreadPoolExecutor, and start"
            " one server process for each core"
        )


class Portal:
    """Lets any thread run functions in a node's event loop. It must be created in that loop."""

    def __init__(self, node: Node) -> None:
        self.log, self.start_task = node._log, node._begin
        self.current_worker, self.clock = node._current_worker, node._driver.now
        self._thread = threading.get_ident()
        self._jobs: deque[Job] = deque()
        self._is_woken = False
        self._wakeup: Wakeup | None = None
        self._call_soon: Callable[[Job], object]
        if sniffio.current_async_library() == "trio":
            import trio

            self._call_soon = trio.lowlevel.current_trio_token().run_sync_soon
        else:
            self._call_soon = asyncio.get_running_loop().call_soon_threadsafe

    def is_inside(self) -> bool:
        """Whether the calling thread is the event loop's."""
        return threading.get_ident() == self._thread

    def soon(self, job: Job) -> None:
        """Schedule a function in the event loop. Functions run in the order of scheduling."""
        self._jobs.append(job)
        if self._is_woken:
            return
        self._is_woken = True
        if (wakeup := self._wakeup) is not None:
            wakeup.set()
        else:
            with suppress(RuntimeError):  # The loop has ended, so nobody waits.
                self._call_soon(self._run)

    def add_wakeup(self) -> None:
        """Make `soon` wake the asyncio loop through a descriptor, without releasing the GIL.

        The calling thread can then queue more functions before the loop runs, which makes batches
        larger.
        """
        self._wakeup = Wakeup()
        asyncio.get_running_loop().add_reader(self._wakeup.fileno(), self._run)

    def remove_wakeup(self) -> None:
        """Undo `add_wakeup`."""
        wakeup, self._wakeup = self._wakeup, None
        if wakeup is not None:
            asyncio.get_running_loop().remove_reader(wakeup.fileno())
            self._run()

    def _run(self) -> None:
        if self._wakeup is not None:
            self._wakeup.clear()
        self._is_woken = False
        for _ in range(len(self._jobs)):
            _guarded(self._jobs.popleft())


class Queued:
    """A job that can be replaced while it waits for a thread.

    All threads may stay busy, so a cancelled call must not keep its request in their queue.
    """

    __slots__ = ("job",)

    def __init__(self, job: Job) -> None:
        self.job = job

    def run(self) -> None:
        """Run the current job."""
        self.job()


class Dispatcher:
    """Runs jobs in a thread pool, with as much concurrency as one ``submit`` each would give.

    What is submitted to the pool is a runner, which takes jobs until none is left. While jobs wait,
    one spare runner has been submitted but has not started. It gets the GIL when a job blocks, and
    submits the next spare. So short jobs share a thread, and blocking ones get one each.
    """

    def __init__(self, pool: Executor) -> None:
        check_pool(pool)
        self._pool = pool
        # Run several jobs per pool task only if `submit` is not overridden. A pool that overrides
        # it may trace, limit or count each call.
        self._batches = type(pool).submit is ThreadPoolExecutor.submit and "submit" not in vars(
            pool
        )
        self._jobs: deque[Job] = deque()
        self._has_spare = False

    def submit(self, job: Job) -> None:
        """Queue a job, which must not raise. If the pool raises, the job will not run."""
        if not self._batches:
            self._pool.submit(job)
            return
        self._jobs.append(job)
        if self._has_spare:
            return
        try:
            self._add_spare()
        except RuntimeError:
            with suppress(ValueError):  # not queued any more: a running pool task has taken it
                self._jobs.remove(job)
                raise

    def _add_spare(self) -> None:
        self._has_spare = True
        try:
            self._pool.submit(self._run).add_done_callback(self._on_runner_done)
        except RuntimeError:
            self._has_spare = False
            raise

    def _on_runner_done(self, runner: Future[None]) -> None:
        if runner.cancelled():
            self._has_spare = False

    def _run(self) -> None:
        self._has_spare = False
        jobs, end = self._jobs, time.monotonic() + RUNNER_SECONDS
        while not (self._has_spare and time.monotonic() > end):
            try:
                job = jobs.popleft()
            except IndexError:
                return
            if jobs and not self._has_spare:
                with suppress(
                    RuntimeError
                ):  # the pool is shutting down, so this thread runs the remaining jobs
                    self._add_spare()
            job()


class SerialThread:
    """A daemon thread that runs jobs one after the other."""

    def __init__(self, name: str) -> None:
        self._jobs: queue.SimpleQueue[Job | None] = queue.SimpleQueue()
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)
        self.start, self.submit = self._thread.start, self._jobs.put

    def close(self, timeout: float) -> None:
        """Stop the thread after its queued jobs, and wait up to ``timeout`` seconds for it."""
        self._jobs.put(None)
        self._thread.join(timeout)

    def _run(self) -> None:
        while (job := self._jobs.get()) is not None:
            _guarded(job)
            del job  # Release the call's request now: the next job may not come for a long time.


def _guarded(job: Job) -> None:
    try:
        job()
    except Exception:
        _logger.exception("a step of a gRPC call failed")
