"""Long polling and job streams for an edge in front of brokers.

Workers wait at the edge, so brokers hold no state for them. A broker replies to ``ActivateJobs`` at
once, and announces on a stream the job types for which it has jobs. Workers that would take the
same jobs form a queue, from which only one at a time polls each broker, and only after an
announcement. A type without jobs therefore costs nothing, however many workers wait for it. An
unresponsive broker delays one worker of a queue, and is not polled again until it responds.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any, Final

import trio

import ztransport as zt
from ztransport._errors import error_reply
from ztransport.edge import zeebe
from ztransport.edge._calls import Call
from ztransport.edge._forwarding import Forwarder, without_address
from ztransport.edge.zeebe._delivery import Delivery
from ztransport.edge.zeebe._known_jobs import Job, KnownJobs
from ztransport.edge.zeebe._messages import DecodeError
from ztransport.gateway import Brokers
from ztransport.gateway._server import REDIAL_SECONDS
from ztransport.grpc import Status

ACTIVATE: Final = zeebe.ACTIVATE

JOBS_AVAILABLE: Final = "jobs/available"
"""The subject of the stream on which a broker announces job types, one per message."""

JOB_TYPE: Final = "jobs/type"
"""The subject of the request for a job's type. The payload is its key, 8 bytes little-endian."""

POLL_SECONDS: Final = 10.0
"""How long a poll without ``requestTimeout`` waits."""

ASK_SECONDS: Final = 5.0
"""The timeout of the edge's own requests to a broker."""

STREAM_JOBS: Final = 32
"""The number of jobs that one poll fetches for a job stream."""

LATER: Final = (
    zt.ConnectionLost,
    zt.DeadlineExceeded,
    zt.HandlerFailure,
    zt.NoHandler,
    zt.Overloaded,
    zt.ShuttingDown,
)
"""Transient errors of a broker that starts, stops, fails or is overloaded. After one, the broker is
polled again later.
"""


class _Worker:
    """A client that waits for jobs of one type."""

    def __init__(self, request: Any, amount: int, call: Call, fetched: deque[bytes]) -> None:
        caller = call.caller
        request.requestTimeout, request.maxJobsToActivate = -1, amount
        self.type: str = request.type
        self.header = caller.header
        self.group = (caller.name, caller.source, caller.issuer, *sorted(request.tenantIds))
        """The key of the queue in which this worker waits. Workers of one job type with the same
        caller and tenants would take the same jobs.
        """
        self.request: bytes = request.SerializeToString()
        self.is_polling = call.method == ACTIVATE
        self.jobs = fetched
        """The fetched jobs, as response messages, that have not been sent to the worker yet."""


class _Queue:
    """The waiting workers that would take the same jobs, and the brokers that may have any."""

    def __init__(self, brokers: Iterable[int]) -> None:
        self.lock = trio.Lock()
        self.ready: dict[int, None] = dict.fromkeys(brokers)
        self.polled: set[int] = set()
        self.changed = trio.Event()
        self.workers = 0

    def add(self, broker: int) -> None:
        self.ready[broker] = None
        self.changed.set()

    def answered(self, broker: int) -> None:
        self.polled.remove(broker)
        self.changed.set()

    async def take(self) -> int:
        """Wait for a broker that may have jobs and that no other worker is polling."""
        await trio.lowlevel.checkpoint_if_cancelled()
        while (broker := next((b for b in self.ready if b not in self.polled), None)) is None:
            self.changed = trio.Event()
            await self.changed.wait()
        del self.ready[broker]
        self.polled.add(broker)
        return broker


class Jobs(Delivery):
    """Fetches jobs from brokers on behalf of the workers that wait at the edge."""

    def __init__(
        self,
        forwarder: Forwarder[Any],
        tasks: trio.Nursery,
        admit: Callable[[Call, str], None],
        brokers: Brokers,
    ) -> None:
        super().__init__(forwarder, tasks, admit)
        self._brokers = brokers
        self._queues: dict[str, dict[tuple[object, ...], _Queue]] = {}
        self._types: dict[int, KnownJobs] = {}
        """A cache of job types for each broker. It is dropped when the broker's announcement stream
        ends, because a restarted broker reuses job keys.
        """
        self._unresponsive = [trio.Event() for _ in range(brokers.count)]
        """An event per broker, which is set while that broker is unresponsive."""

    async def _fetch(self, call: Call, fetched: deque[bytes]) -> None:
        await (self._poll if call.method == ACTIVATE else self._stream)(call, fetched)

    async def _poll(self, call: Call, fetched: deque[bytes]) -> None:
        """Serve ``ActivateJobs``: respond with jobs, or with none when the poll times out."""
        request = zeebe.parsed(zeebe.ActivateJobsRequest, call.payload)
        wait, amount = request.requestTimeout / 1000 or POLL_SECONDS, request.maxJobsToActivate
        if amount < 1 or not request.type:
            text = "give the type of the jobs, and maxJobsToActivate of at least 1"
            raise error_reply(Status.INVALID_ARGUMENT, text)
        worker, call.is_idle = _Worker(request, amount, call, fetched), True
        await (self._wait(worker, wait) if wait > 0 else self._poll_once(call, worker))
        if fetched:
            await self._deliver(call, fetched)

    async def _stream(self, call: Call, fetched: deque[bytes]) -> None:
        """Serve ``StreamActivatedJobs`` by polling, for as long as the client stays."""
        asked = zeebe.parsed(zeebe.StreamActivatedJobsRequest, call.payload)
        request = zeebe.ActivateJobsRequest(
            type=asked.type,
            worker=asked.worker,
            timeout=asked.timeout,
            fetchVariable=asked.fetchVariable,
            tenantIds=asked.tenantIds,
        )
        call.record("STARTED")
        worker = _Worker(request, STREAM_JOBS, call, fetched)
        while True:
            await self._wait(worker, math.inf)
            await self._deliver(call, fetched)

    async def find(self, call: Call, key: int) -> Job | None:
        """Look up a job by its key; `None` if its broker has no such job.

        The job's type is empty if the broker does not support this lookup. Raises `Rejected` with
        ``UNAVAILABLE`` if the broker cannot answer now.
        """
        if (known := self._known(key).get(key)) is not None:
            return known
        asked = key.to_bytes(8, "little", signed=True)
        try:
            name = await self._broker_of(key).request(JOB_TYPE, asked, timeout=ASK_SECONDS)
        except (zt.NoHandler, zt.Rejected):
            return Job("")
        except zt.Error as error:
            cause = without_address(call, error, "broker")
            text = f"cannot look up the type of the job {key}: {cause}. Call again later"
            raise error_reply(Status.UNAVAILABLE, text) from None
        # Do not cache a miss: the job may be created later.
        return self._known(key).learn(key, name.decode(errors="replace")) if name else None

    async def _wait(self, worker: _Worker, seconds: float) -> None:
        """Poll brokers until the worker has jobs, for at most ``seconds``."""
        with trio.move_on_after(seconds), self._queued(worker) as queue:
            while not worker.jobs:
                async with queue.lock:
                    broker = await queue.take()
                await self._poll_for(queue, broker, worker)

    @contextmanager
    def _queued(self, worker: _Worker) -> Iterator[_Queue]:
        queues = self._queues.setdefault(worker.type, {})
        queue = queues.get(worker.group)
        if queue is None:
            responsive = (n for n, event in enumerate(self._unresponsive) if not event.is_set())
            queue = queues[worker.group] = _Queue(responsive)
        queue.workers += 1
        try:
            yield queue
        finally:
            queue.workers -= 1
            if not queue.workers:
                del queues[worker.group]
                if not queues:
                    del self._queues[worker.type]

    async def _poll_for(self, queue: _Queue, broker: int, worker: _Worker) -> None:
        try:
            await self._activate(broker, worker)
        except (zt.ConnectFailed, *LATER):
            return  # `listen` has the broker polled again once it is back
        except zt.Error:  # only this worker's request failed: let other workers poll
            queue.add(broker)
            raise
        else:
            if worker.jobs:  # the broker may have more, even after a partial batch
                queue.add(broker)
        finally:
            queue.answered(broker)

    async def _poll_once(self, call: Call, worker: _Worker) -> None:
        """Poll each broker once, without long polling, until one has jobs for the worker.

        If none has, the last error is raised, if there was one.
        """
        error: zt.Error | None = None
        for broker in range(self._brokers.count):
            try:
                await self._activate(broker, worker)
            except (zt.ConnectFailed, zt.ConnectionLost) as down:
                error = error_reply(Status.UNAVAILABLE, without_address(call, down, "broker"))
            except zt.Error as refused:
                error = refused
            if worker.jobs:
                return
        if error is not None:
            raise error

    async def _activate(self, broker: int, worker: _Worker) -> None:
        """Fetch jobs for a worker from one broker.

        The request is shielded from cancellation, so that the jobs of a worker that has gone can be
        handed back.
        """
        with trio.CancelScope(shield=True):
            peer = self._brokers.at(broker)
            try:
                answer = await peer.request(
                    ACTIVATE, worker.request, timeout=ASK_SECONDS, metadata=worker.header
                )
            except LATER:
                self._unresponsive[broker].set()
                raise
        try:
            jobs = zeebe.ActivateJobsResponse.FromString(answer).jobs
        except DecodeError:
            raise error_reply(Status.INTERNAL, "the broker's jobs cannot be read") from None
        if jobs:
            worker.jobs.extend([answer] if worker.is_polling else jobs)

    def _broker_of(self, key: int) -> zt.Peer:
        """Return the broker that has a job. Raises `ConnectFailed` if it is down."""
        return self._brokers.at((key >> zeebe.PARTITION_BITS) - 1)

    def _known(self, key: int) -> KnownJobs:
        broker = ((key >> zeebe.PARTITION_BITS) - 1) % self._brokers.count
        return self._types[broker] if broker in self._types else KnownJobs()

    async def listen(self, broker: int) -> None:
        """Follow a broker's announcements of job types for as long as the edge runs."""
        async with trio.open_nursery() as both:
            both.start_soon(self._follow, broker)
            both.start_soon(self._probe, broker)

    async def _probe(self, broker: int) -> None:
        """Whenever a broker becomes unresponsive, probe it until it responds again."""
        while True:
            await self._unresponsive[broker].wait()
            await trio.sleep(REDIAL_SECONDS)
            try:
                await self._brokers.at(broker).request(JOB_TYPE, bytes(8), timeout=ASK_SECONDS)
            except (zt.HandlerFailure, zt.NoHandler, zt.Rejected):
                pass  # an error reply also shows that the broker responds
            except zt.Error:
                continue
            self._mark_up(broker)

    def _mark_up(self, broker: int) -> None:
        if self._unresponsive[broker].is_set():
            self._unresponsive[broker] = trio.Event()
        self._notify(broker, self._queues)

    async def _follow(self, broker: int) -> None:
        while True:
            try:
                async with self._brokers.at(broker).open_stream(JOBS_AVAILABLE) as announced:
                    self._types[broker] = KnownJobs()
                    self._mark_up(broker)
                    async for name in announced:
                        self._notify(broker, [name.decode(errors="replace")])
            except zt.Error:
                pass
            self._types.pop(broker, None)
            await trio.sleep(REDIAL_SECONDS)

    def _notify(self, broker: int, names: dict[str, Any] | list[str]) -> None:
        for name in names:
            for queue in self._queues.get(name, {}).values():
                queue.add(broker)
