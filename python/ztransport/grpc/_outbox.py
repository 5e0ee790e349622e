"""The queue that carries a synchronous servicer's output from its thread to the event loop."""

from __future__ import annotations

import threading
from collections import deque
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from ztransport._ztransport import Notifier

if TYPE_CHECKING:
    from ztransport._core.stream import Stream
    from ztransport._errors import Error
    from ztransport._ztransport import Message
    from ztransport.grpc._threads import Job, Portal

QUEUED_BYTES_MAX: Final = 64 << 10
"""Queued bytes above which a servicer's thread blocks until the client grants credit."""

MESSAGE_OVERHEAD_BYTES: Final = 64
"""Bytes added to each message's size, so that the number of empty messages is bounded too."""


class End(NamedTuple):
    """The last item in a call's `Outbox`: its final response, if any, and its error status."""

    response: bytes | None
    status: Error | None


class Outbox:
    """One call's queue from its servicer thread to the event loop.

    It holds response messages, functions to call between them, and finally an `End`.
    """

    is_closed = False
    changed: threading.Condition
    """The condition on which a streaming call's threads wait for queue space or for requests."""

    _is_wakeup_pending = False
    _is_blocked = False
    # The queued bytes are the difference of two counters, one changed by the servicer's thread and
    # one by the event loop. Without the GIL, `+=` on a shared counter can lose an update.
    _written_bytes = 0
    _sent_bytes = 0

    def __init__(self, call: Message | Stream, portal: Portal, *, streams: bool) -> None:
        self._call: Any = call
        self._portal, self._streams = portal, streams
        self._items: deque[bytes | Job | End] = deque()
        self.notifier = Notifier(call.peer._engine)
        if streams:
            self.changed = threading.Condition()

    def put(self, item: bytes | Job | End) -> None:
        """From any thread: queue an item."""
        self._items.append(item)
        if not self._is_wakeup_pending:
            self._is_wakeup_pending = True
            self._portal.soon(self.notifier.notify)

    def write(self, payload: bytes) -> None:
        """From any thread: queue a message, and wait if too much is queued."""
        self._written_bytes = written = self._written_bytes + len(payload) + MESSAGE_OVERHEAD_BYTES
        self.put(payload)
        if written - self._sent_bytes > QUEUED_BYTES_MAX and not self._portal.is_inside():
            with self.changed:
                while written - self._sent_bytes > QUEUED_BYTES_MAX // 2 and not self.is_closed:
                    self.changed.wait()

    async def send_all(self) -> End:
        """In the loop: send items as they are queued, and return the `End` item."""
        while True:
            await (self._call.wait_room() if self._is_blocked else self.notifier.wait())
            if (end := self.flush()) is not None:
                return end

    def flush(self) -> End | None:
        """In the event loop: send what the client's credit allows; return the `End` if reached."""
        self._is_wakeup_pending = self._is_blocked = False
        items, sent = self._items, 0
        while items:
            item = items[0]
            if isinstance(item, End):
                return item
            if callable(item):
                item()
            elif self._call.send_many_nowait([item]):
                sent += len(item) + MESSAGE_OVERHEAD_BYTES
            else:
                self._is_blocked = True
                break
            items.popleft()
        if sent:
            self._sent_bytes += sent
            with self.changed:
                self.changed.notify_all()
        return None

    def close(self) -> None:
        """In the loop: discard the queue of an ended call, and wake all that wait on it."""
        self.is_closed = True
        self._items.clear()
        if self._streams:
            self.notifier.notify()
            with self.changed:
                self.changed.notify_all()
