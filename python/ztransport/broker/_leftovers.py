"""Finds the confirmed messages that subscribers lack when their broker has stopped."""

from __future__ import annotations

from typing import TYPE_CHECKING

from ztransport.topics._reports import report_exit

if TYPE_CHECKING:
    from ztransport.topics import Partition, Subscription, Topics


class Leftovers:
    """A message that was sent is *unacknowledged*: its subscriber may still process it."""

    def __init__(self, topics: Topics) -> None:
        self._topics = topics
        self._drained: dict[Partition, list[Subscription]] = {}
        """The subscriptions that the shutdown has ended."""
        self._awaited: dict[Partition, list[Subscription]] = {}
        """The subscriptions and unexpired places for which the shutdown has waited."""

    def note_shutdown(self) -> None:
        """Remember who is connected, before a shutdown makes every subscriber absent."""
        for partition in self._topics:
            if connected := partition._places.connected:
                self._drained[partition] = [each for each in connected if not each._is_replaced]
            drained = self._drained.get(partition, [])
            if not self._topics._hold.seconds:
                drained = [each for each in drained if each.name in partition._declaration.names]
            absent = filter(partition._holds.seconds_left, partition._lagging())
            self._awaited[partition] = [*drained, *absent]

    def subscribers(self) -> tuple[list[str], list[str]]:
        """Return the names that have lost messages, and those with only unacknowledged ones."""
        lost: set[str] = set()
        unacknowledged: set[str] = set()
        for partition, subscriptions in self._awaited.items():
            for subscription in subscriptions:
                if subscription.offset < partition.end and not subscription.is_closed:
                    is_sent = subscription._sent_until == partition.end
                    (unacknowledged if is_sent else lost).add(subscription.name or "")
        drained = {(queue, each.name) for queue, own in self._drained.items() for each in own}
        for queue, name in self._topics._lacking_declared():
            if (queue, name) not in drained:
                lost.add(name)
        return sorted(lost), sorted(unacknowledged - lost)

    def report(self) -> None:
        """Log the messages that end with the broker, if nobody takes its topics over."""
        lost = unacknowledged = awaited = 0
        for partition in {*self._topics, *self._drained}:
            drained, places = self._drained.get(partition, ()), partition._places
            consumed = min([places.consumed, *(each.offset for each in drained)])
            sent = min((max(each._sent_until, each.offset) for each in drained), default=consumed)
            lost += partition.end - sent
            unacknowledged += sent - consumed
            awaited += consumed - min([consumed, *places.awaited().values()])
        report_exit(lost, unacknowledged, awaited)
