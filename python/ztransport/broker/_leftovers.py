"""Finds the messages that a stopping broker has accepted, but its subscribers have not got."""

from __future__ import annotations

import logging

from ztransport._words import counted
from ztransport.topics._cursors import Cursor
from ztransport.topics._queue import Queue
from ztransport.topics._table import Table

_logger = logging.getLogger("ztransport.broker")


class Leftovers:
    """The messages that subscribers have not acknowledged when their broker stops.

    Unsent ones are *lost*. Sent ones are only *unacknowledged*, because they may yet be processed.
    """

    def __init__(self, table: Table) -> None:
        self._table = table
        self._drained: dict[Queue, list[Cursor]] = {}
        """The subscriptions that the shutdown has ended."""
        self._awaited: dict[Queue, list[Cursor]] = {}
        """The cursors for which the shutdown has waited: those of connected subscribers, and of
        absent ones that have not expired.
        """

    def note_shutdown(self) -> None:
        """Remember the connected subscribers, before the shutdown ends their streams."""
        for queue in self._table.queues():
            if connected := queue.cursors.connected:
                self._drained[queue] = [cursor for cursor in connected if not cursor.is_replaced]
            drained, backpressure = self._drained.get(queue, []), queue.backpressure
            if not self._table.hold.seconds:
                drained = [cursor for cursor in drained if cursor.name in backpressure.declared]
            self._awaited[queue] = [*drained, *filter(backpressure.seconds_left, queue.lagging())]

    def subscribers(self) -> tuple[list[str], list[str]]:
        """Return the subscribers with unsent messages, and those with only unacknowledged ones."""
        lost: set[str] = set()
        unacknowledged: set[str] = set()
        for queue, cursors in self._awaited.items():
            for cursor in cursors:
                if cursor.offset < queue.end and not cursor.is_closed:
                    is_sent = cursor.sent_until == queue.end
                    (unacknowledged if is_sent else lost).add(cursor.name or "")
        drained = {(queue, cursor.name) for queue, own in self._drained.items() for cursor in own}
        lost.update(name for _, name in set(self._table.lacking_declared()) - drained)
        return sorted(lost), sorted(unacknowledged - lost)

    def report(self) -> None:
        """Log the messages that end with the broker, if nobody takes its topics over."""
        lost = unacknowledged = awaited = 0
        for queue in {*self._table.queues(), *self._drained}:
            drained = self._drained.get(queue, ())
            consumed = min([queue.cursors.consumed, *(cursor.offset for cursor in drained)])
            ends = (max(cursor.sent_until, cursor.offset) for cursor in drained)
            sent = min(ends, default=consumed)
            lost += queue.end - sent
            unacknowledged += sent - consumed
            awaited += consumed - min([consumed, *queue.cursors.awaited().values()])
        if lost:
            forms = "undelivered message is", "undelivered messages are"
            _logger.warning("%s lost", counted(lost, *forms))
        if unacknowledged:
            forms = "message was sent, but is", "messages were sent, but are"
            _logger.warning("%s unacknowledged", counted(unacknowledged, *forms))
        if awaited:
            subject, verb = counted(awaited, "message"), "is" if awaited == 1 else "are"
            _logger.warning("%s that only absent subscribers lack %s dropped", subject, verb)
