"""The requests of broadcasts that could not be sent at once, or must be sent again.

A request continues after its caller has returned with a quorum. So a replica that freezes or
reconnects can have tens of thousands, and a task or a timer for each would stop the event loop.
They share one task for each replica instead.
"""

from __future__ import annotations

import heapq
import itertools
from collections import deque
from typing import TYPE_CHECKING, Final, NamedTuple

from ztransport._base.buffers import checked_view
from ztransport._errors import Closed, ConfigurationError, Error, Overloaded
from ztransport._group.calls import abandon, ask, begin

if TYPE_CHECKING:
    from ztransport._core.peer import Peer
    from ztransport._group.calls import Call
    from ztransport._group.pool import Pool
    from ztransport._group.replica import Replica
    from ztransport._ztransport import Tally, Waiter

_FAILURES_MAX: Final = 256
"""How many waiting requests fail in one iteration of the event loop."""


class Request(NamedTuple):
    """The part of a broadcast that goes to one replica."""

    call: Call
    tally: Tally
    position: int
    replica: Replica

    @property
    def size(self) -> int:
        """The bytes of the payload."""
        return checked_view(self.tally.payload).nbytes

    def fail(self, error: Error) -> None:
        """End the request with an error, unless it has ended."""
        self.tally.put(self.position, self.call.final(error))

    def fail_as_cancelled(self) -> None:
        """End the request because its task was cancelled."""
        self.fail(Closed("the request was cancelled", "unknown"))


class _Queue:
    """The requests that wait for one replica's dial."""

    def __init__(self) -> None:
        self.heap: list[tuple[float, int, Request]] = []
        """The deadline and the serial number of each request, with the next deadline first."""
        self.size = 0
        """The bytes of their payloads."""


class DeferredRequests:
    """Sends each request once its replica is connected, so that a running replica misses none."""

    def __init__(self, pool: Pool) -> None:
        self._pool = pool
        self._queues: dict[Replica, _Queue] = {}
        self._serials = itertools.count()

    def send(self, request: Request) -> None:
        """Send a request, queue it for its replica's dial, or fail it if that replica is down."""
        if request.replica.is_pending:
            self._enqueue(request)
        elif request.replica.is_connected:
            self._pool.tasks.start(self._send_all, [request])
        else:
            request.fail(self._pool.unreachable(request.replica))

    def retry(self, request: Request, error: Error) -> None:
        """Send a failed request again if its connection has ended before it ran; else end it."""
        if error.retry_safe and request.replica.is_pending:
            self._enqueue(request)
        else:
            request.tally.put(request.position, error.with_traceback(None))

    def _enqueue(self, request: Request) -> None:
        """Queue a request within the node's limits, which bound what a fast caller can pile up."""
        replica, limits = request.replica, self._pool.node._limits
        if (queue := self._queues.get(replica)) is None:
            queue = self._queues[replica] = _Queue()
            self._pool.tasks.start(self._serve, replica, queue)
        if len(queue.heap) >= limits.pending_calls_max:
            request.fail(_queue_full(replica, "pending_calls_max"))
        elif (size := queue.size + request.size) > limits.pending_bytes_max:
            request.fail(_queue_full(replica, "pending_bytes_max"))
        else:
            queue.size = size
            heapq.heappush(queue.heap, (request.call.deadline, next(self._serials), request))
            if queue.heap[0][2] is request:
                replica.dialled.notify()  # `_expire_until_dialled` must wake earlier.

    async def _serve(self, replica: Replica, queue: _Queue) -> None:
        heap = queue.heap
        try:
            try:
                await self._expire_until_dialled(replica, queue)
            finally:
                del self._queues[replica]
            if replica.is_connected:
                requests = [request for _, _, request in sorted(heap, key=lambda each: each[1])]
                heap.clear()
                await self._send_in_order(requests)
            while heap:
                for _ in range(min(len(heap), _FAILURES_MAX)):
                    heap.pop()[2].fail(self._pool.unreachable(replica))
                await self._pool.sleep(0)
        finally:
            for _, _, request in heap:
                request.fail_as_cancelled()

    async def _expire_until_dialled(self, replica: Replica, queue: _Queue) -> None:
        pool, heap = self._pool, queue.heap
        while heap and replica.is_pending:
            deadline, _, request = heap[0]
            if (seconds := deadline - pool.now()) > 0:
                await pool.wait(replica.dialled, seconds)
            else:
                heapq.heappop(heap)
                queue.size -= request.size
                request.fail(pool.unreachable(replica))

    async def _send_in_order(self, requests: list[Request]) -> None:
        # A request whose caller still waits gets a task, so that no slower reply delays its own.
        decided = []
        for request in requests:
            if request.tally.is_decided:
                decided.append(request)
            else:
                self.send(request)
        await self._send_all(decided)

    async def _send_all(self, requests: list[Request]) -> None:
        """Send all requests before any newer broadcast can, and then collect their replies."""
        sent = deque((each, attempt) for each in requests if (attempt := self._begin(each)))
        try:
            while sent:
                await self._collect(*sent.popleft())
        except BaseException as cause:
            for request, (_, waiter) in sent:
                abandon(self._pool, request.replica, waiter, cause)
                request.replica.end()
                request.fail_as_cancelled()
            raise

    def _begin(self, request: Request) -> tuple[Peer, Waiter] | None:
        call, tally, position, replica = request
        if not replica.is_connected or (peer := replica.peer) is None:
            self.send(request)
            return None
        if not tally.claim(position, peer):
            return None
        seconds = call.seconds_left()
        try:
            return peer, begin(
                self._pool, replica, call.subject, tally.payload, seconds, tally.metadata
            )
        except (ConfigurationError, TypeError, ValueError) as error:
            tally.put(position, ConfigurationError(f"the metadata has become invalid: {error}"))
        except Error as error:
            call.report(replica, peer, error)
            self.retry(request, error)
        replica.end()
        return None

    async def _collect(self, request: Request, attempt: tuple[Peer, Waiter]) -> None:
        call, tally, position, replica = request
        try:
            tally.put(position, await ask(call, replica, tally.payload, None, sent=attempt))
        except Error as error:
            self.retry(request, error)
        except BaseException:
            request.fail_as_cancelled()
            raise


def _queue_full(replica: Replica, limit: str) -> Overloaded:
    text = f"too much waits for a connection to {replica.name}: the limit {limit} is reached"
    error = Overloaded(text)
    error.remedy = f"check that peer, or raise Limits.{limit}"
    return error
