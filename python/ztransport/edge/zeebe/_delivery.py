"""Delivers Zeebe jobs to workers, authorizing and auditing each, and returns undelivered ones."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import replace
from typing import Any, Final

import trio

from ztransport._errors import Error, ShuttingDown, error_reply
from ztransport.edge import zeebe
from ztransport.edge._calls import Call
from ztransport.edge._forwarding import Forwarder, note_reply
from ztransport.edge.zeebe._known_jobs import KnownJobs
from ztransport.edge.zeebe._messages import DecodeError
from ztransport.grpc import Status

RETURN_SECONDS: Final = 5.0
"""Time limit for handing a worker's undelivered jobs back to the broker. Any that remain are
offered again when their activation times out.
"""


class Delivery(ABC):
    """Answers ``ActivateJobs`` and ``StreamActivatedJobs``. Subclasses fetch the jobs."""

    def __init__(
        self, forwarder: Forwarder[Any], tasks: trio.Nursery, admit: Callable[[Call, str], None]
    ) -> None:
        """``admit(call, tenant)`` raises unless the worker may get jobs of that tenant."""
        self._forwarder, self._tasks, self._admit = forwarder, tasks, admit
        self._waits: set[trio.CancelScope] = set()
        self._is_closed = False

    @abstractmethod
    async def _fetch(self, call: Call, fetched: deque[bytes]) -> None:
        """Fetch jobs for a worker into ``fetched`` and `_deliver` them, until its call ends."""

    @abstractmethod
    def _known(self, key: int) -> KnownJobs:
        """Return the cache that holds the type and tenant of the job with this key."""

    async def answer(self, call: Call) -> None:
        """Serve ``ActivateJobs`` or ``StreamActivatedJobs`` until it ends, or the edge stops."""
        if call.stream is None:  # gRPC clients always open a stream; ZT/1 nodes may not
            raise error_reply(Status.UNIMPLEMENTED, f"{call.name} answers on a stream: open one")
        fetched: deque[bytes] = deque()
        with trio.CancelScope() as scope:
            self._waits.add(scope)
            try:
                if not self._is_closed:
                    return await self._fetch(call, fetched)
            finally:
                self._waits.remove(scope)
                self._return_soon(call, fetched)
        if call.method == zeebe.STREAM:  # Java's client reopens a stream only after an error
            raise ShuttingDown("the edge is stopping: open the stream again").passed_on()
        return None

    def close(self) -> None:
        """For shutdown: end all polls with an empty result, and all job streams with an error."""
        self._is_closed = True
        for scope in self._waits:
            scope.cancel()

    async def _deliver(self, call: Call, fetched: deque[bytes]) -> None:
        """Send fetched jobs to the worker, after checking that it is still authorized."""
        worker = call.stream
        assert worker is not None
        await trio.lowlevel.checkpoint_if_cancelled()
        try:
            jobs = _jobs(call, fetched)
        except DecodeError:
            raise error_reply(Status.INTERNAL, "the jobs for this worker cannot be read") from None
        call.check()
        # A gateway may return jobs of tenants that the request did not name: authorize those too.
        for tenant in {job.tenantId for job in jobs} - {"", *call.tenants}:
            self._admit(call, tenant)
        if jobs:
            call.is_idle = False
            call.record("ACTIVATED", [job.key for job in jobs])
        for job in jobs:
            job_type, tenant = zeebe.job_of(job, call.resource, call.tenants)
            self._known(job.key).learn(job.key, job_type, tenant, call.physical_tenant)
        note_reply(call, worker)
        while fetched:
            await worker.send(fetched[0])
            fetched.popleft()

    def _return_soon(self, call: Call, undelivered: Iterable[bytes]) -> None:
        with suppress(DecodeError):
            if jobs := _jobs(call, undelivered):
                call.is_idle = False
                call.record("RETURNED", [job.key for job in jobs])
                self._tasks.start_soon(self._return, call, jobs)

    async def _return(self, call: Call, jobs: list[Any]) -> None:
        """Fail undelivered jobs without using up a retry, so other workers get them at once."""
        deadline = trio.current_time() + RETURN_SECONDS
        failing = replace(call, method=zeebe.FAIL, deadline=deadline, recorder=None, details={})
        for job in jobs:
            failing.payload = zeebe.undelivered(job)
            failing.partition = job.key >> zeebe.PARTITION_BITS
            with suppress(Error):
                await self._forwarder.unary(failing)


def _jobs(call: Call, messages: Iterable[bytes]) -> list[Any]:
    if call.method == zeebe.ACTIVATE:
        batches = map(zeebe.ActivateJobsResponse.FromString, messages)
        messages = [job for batch in batches for job in batch.jobs]
    return [zeebe.ActivatedJob.FromString(job) for job in messages]
