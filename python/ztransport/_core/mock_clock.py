"""Peers under a mock clock, whose request timeouts follow that clock.

Keepalives and the engine's other timers stay in real time, like its sockets.
"""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING

from ztransport._backends import base
from ztransport._base.buffers import listed
from ztransport._core.peer import Peer
from ztransport._errors import DeadlineExceeded, Error
from ztransport.config import REQUEST_TIMEOUT_SECONDS, check_seconds

if TYPE_CHECKING:
    from collections.abc import Iterable

    from ztransport._base.types import Metadata, Payload


class MockClockPeer(Peer):
    __doc__ = Peer.__doc__

    __slots__ = ()

    async def request(
        self,
        subject: str,
        payload: Payload,
        *,
        timeout: float | None = REQUEST_TIMEOUT_SECONDS,
        metadata: Metadata | None = None,
    ) -> bytes:
        """Send a request that times out by the mock clock. The peer gets no deadline."""
        if timeout is None:
            return await super().request(subject, payload, timeout=None, metadata=metadata)
        try:
            seconds = check_seconds("timeout", timeout)
            waiter = self._request(subject, payload, None, metadata)
            if await base.running().wait_bounded(waiter, seconds, shield=False):
                reply: bytes = waiter.unwrap()
                return reply
            overdue = DeadlineExceeded("no answer before the deadline")
            overdue.remedy = "give it a longer timeout if the peer only needs more time"
            raise overdue
        except Error as error:
            self._name(error, subject, timeout)
            raise

    async def request_many(
        self,
        subject: str,
        payloads: Iterable[Payload],
        *,
        timeout: float | None = REQUEST_TIMEOUT_SECONDS,
        metadata: Metadata | None = None,
    ) -> list[bytes | Error]:
        """Send concurrent requests and return the replies in order, each `bytes` or an `Error`."""
        replies: dict[int, bytes | Error] = {}
        unsent = deque(enumerate(listed(payloads)))

        async def request_next() -> None:
            number, payload = (
                unsent.popleft()
            )  # tasks start in any order, so each takes the oldest unsent payload
            try:
                replies[number] = await self.request(
                    subject, payload, timeout=timeout, metadata=metadata
                )
            except Error as error:
                replies[number] = error

        await base.running().run_copies(request_next, len(unsent))
        return [replies[number] for number in range(len(replies))]
