"""Keeps dropped streams from using up the slots that new streams need.

A dropped stream whose program has sent one message and read a part of the response is a query. Its
handler may never end, so it is reset when its slot is needed. Any other may be an upload, which is
never cut.

Without a query to reset, a new stream waits until a dropped one ends. Over ZT/1, it raises
`LimitExceeded` if none has ended for 5 s.
"""

from __future__ import annotations

import functools
import itertools
import math
import time
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from ztransport._backends import base
from ztransport._core.sending import wait_in_queue
from ztransport._errors import LimitExceeded
from ztransport._ztransport import Notifier

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from ztransport._core.stream import Stream
    from ztransport._ztransport import PeerHandle

UPLOAD_WAIT_SECONDS: Final = 5.0
"""How long new streams wait for a slot while none of a peer's dropped uploads begins or ends."""

YIELD_SECONDS: Final = 1.0
"""How long gRPC requests get to use a freed slot, before another query is reset for them."""

_HELD_BY_UPLOADS: Final = (
    "{} dropped streams stay open until their handlers end: reset those that are no uploads, or "
    "raise Limits.streams_max there"
)
_HELD_BY_WATCHES: Final = (
    "; call reset() with an error on a long-lived stream that you stop reading, as close() keeps "
    "its slot until the handler ends"
)


@dataclass
class _Claims:
    """The streams that hold or need the slots of one peer."""

    changed: Notifier
    changed_at: float = -math.inf
    may_yield_at: float = -math.inf
    dropped: dict[Stream, bool] = field(default_factory=dict)
    """The dropped streams, oldest first, and whether each is a query."""
    opening: dict[Stream, bool] = field(default_factory=dict)
    """The streams that wait to open, and whether a query has been reset for each."""

    def queries(self) -> Iterator[Stream]:
        """Iterate over the queries whose reset would free a slot, oldest first."""
        for stream, is_query in self.dropped.items():
            if is_query and not stream.is_closed and stream._is_on_current_connection:
                yield stream

    async def wait_for_upload(self, seconds: float) -> bool:
        """Wait for a dropped upload to end, and return whether to try again."""
        timeout = min(seconds, self.changed_at + UPLOAD_WAIT_SECONDS - time.monotonic())
        if not self.dropped or timeout <= 0:
            return False
        return await base.running().wait_bounded(self.changed.wait(), timeout, shield=False)


class StreamSlots:
    """Passes the slots of a node's dropped streams to its new ones."""

    def __init__(self, loop: base.Loop) -> None:
        self._loop = loop
        self._peers: dict[PeerHandle, _Claims] = {}
        self._peer_of: dict[Stream, PeerHandle] = {}
        """The peer at which each stream was dropped. A group may move a refused call later."""
        self._has_logged = False

    def add(self, stream: Stream) -> None:
        """Record a dropped stream that stays open."""
        claims = self._claims(self._peer_of.setdefault(stream, stream.peer))
        is_query = claims.dropped[stream] = stream.sent_count == 1 and stream._taken_count > 0
        claims.changed_at = time.monotonic()
        if is_query:
            claims.changed.notify()
            for opener, is_served in claims.opening.items():
                if not is_served and opener._awaits_stream_end:
                    claims.opening[opener] = self._reset_queries(claims, 1)
                    break

    def remove(self, stream: Stream) -> bool:
        """Forget a dropped stream that ends. Return `False` if it was reset for its slot."""
        if (peer := self._peer_of.pop(stream, None)) is None:
            return False
        claims = self._peers[peer]
        del claims.dropped[stream]
        claims.changed_at = time.monotonic()
        if claims.opening:
            claims.changed.notify()
        self._forget_if_idle(peer)
        return True

    def yield_to_requests(self, stream: Stream) -> None:
        """Reset the oldest query if only streams hold the calls that a gRPC server allows."""
        if (peer := self._peer_of.get(stream)) is None or not peer._is_grpc_server:
            return
        claims, now = self._peers[peer], time.monotonic()
        if now >= claims.may_yield_at and stream is next(claims.queries(), None):
            counted = peer.statistics()
            if counted.pending_calls and not counted.requests_in_flight:
                claims.may_yield_at = now + YIELD_SECONDS
                self._reset_queries(claims, 1)

    async def open(
        self, stream: Stream, attempt: Callable[[], bool], timeout: float | None
    ) -> None:
        """Open a stream for which ``attempt`` has found no slot, credit or connection."""
        claims = self._claims(peer := stream.peer)
        claims.opening[stream] = False
        try:
            attempt = functools.partial(self._attempt, stream, claims, attempt)
            await self._repeat(stream, claims, attempt, timeout)
        finally:
            claims.opening.pop(stream, None)  # Two tasks may open the same stream.
            self._forget_if_idle(peer)

    async def _repeat(
        self, stream: Stream, claims: _Claims, attempt: Callable[[], bool], timeout: float | None
    ) -> None:
        driver, finalized_at = base.running(), None
        deadline = math.inf if timeout is None else driver.now() + timeout
        while True:
            try:
                if not attempt():
                    finalized_at = None
                    await wait_in_queue(stream._opening_ticket(), attempt, timeout)
            except LimitExceeded as error:
                if error._limit != "streams_max":
                    raise
                # Whenever slots have changed hands, their new streams may be dropped already.
                if finalized_at != claims.changed_at:
                    finalized_at = claims.changed_at
                    await self._wait_for_finalizers()
                elif not await claims.wait_for_upload(deadline - driver.now()):
                    if claims.dropped:
                        error.remedy = _HELD_BY_UPLOADS.format(len(claims.dropped))
                    error.remedy += _HELD_BY_WATCHES
                    raise
                timeout = None if timeout is None else max(0.0, deadline - driver.now())
            else:
                return

    def _attempt(self, stream: Stream, claims: _Claims, attempt: Callable[[], bool]) -> bool:
        claims.opening[stream] = False
        try:
            if attempt():
                return True
        except LimitExceeded as error:
            # A reset frees its slot after a round trip, so all waiting streams share that one.
            if error._limit == "streams_max" and self._reset_queries(claims, len(claims.opening)):
                return attempt()
            raise
        if claims.dropped and stream._awaits_stream_end:
            claims.opening[stream] = self._reset_queries(claims, 1)
        return False

    def _reset_queries(self, claims: _Claims, count: int) -> bool:
        """Reset up to ``count`` of the oldest queries, and return whether there was one."""
        oldest = list(itertools.islice(claims.queries(), count))
        for stream in oldest:
            self.remove(stream)
            stream._abort()
        if oldest and not self._has_logged:
            self._has_logged = True
            self._loop.log.query_reset(oldest[0].subject)
        return bool(oldest)

    async def _wait_for_finalizers(self) -> None:
        """Wait until the event loop has closed or added the streams that were just dropped."""
        done = Notifier(self._loop.engine)
        self._loop.engine.call_soon(done.notify)
        await done.wait()

    def _claims(self, peer: PeerHandle) -> _Claims:
        if peer not in self._peers:
            self._peers[peer] = _Claims(Notifier(self._loop.engine))
        return self._peers[peer]

    def _forget_if_idle(self, peer: PeerHandle) -> None:
        if (claims := self._peers.get(peer)) and not claims.dropped and not claims.opening:
            del self._peers[peer]
