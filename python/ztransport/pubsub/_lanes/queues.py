"""The state of a publisher's lanes. These rules send nothing."""

from __future__ import annotations

import itertools
import math
from bisect import bisect_left, insort
from collections import defaultdict, deque
from operator import attrgetter
from time import monotonic
from typing import TYPE_CHECKING, Final
from weakref import WeakKeyDictionary

from ztransport import Closed
from ztransport.pubsub._lanes.paths import Paths

if TYPE_CHECKING:
    from ztransport._core.node import Node
    from ztransport._core.peer import Peer
    from ztransport._errors import Error
    from ztransport._group.replica import Replica
    from ztransport._ztransport import Notifier, Waiter

serials: Final = itertools.count()

NO_CONNECTION: Final = -1
"""The `Lanes.bypassed_on` of a server that has lanes. It equals no connection's id, nor the `None`
of a disconnected peer.
"""

_SERIAL: Final = attrgetter("serial")

_BATCH_MAX: Final = 1_024
"""The most held calls that are woken together to be sent."""


class Ticket:
    """One `publish` call's place in the order of its lane, which it keeps over its retries."""

    __slots__ = ("_node", "deadline", "is_held", "lane", "notifier", "number", "serial", "subject")

    lane: Lane
    serial: int
    number: int
    """The `wire.NUMBER` that selects the lane."""
    subject: str
    """Set only by `Lanes.follow`."""
    deadline: float
    is_held: bool
    notifier: Notifier | None
    """Set while the call's task sleeps."""
    _node: Node | None
    """The node whose drain this attempt holds open."""

    def hold(self) -> None:
        """Queue the call behind those that began earlier."""
        if not self.is_held:
            self.is_held, held, self.lane.flowing = True, self.lane.held, None
            if held and held[-1].serial > self.serial:
                insort(held, self, key=_SERIAL)
            else:
                held.append(self)

    def release(self) -> None:
        """Remove a held call from the queue, because it is sent or has ended."""
        self.is_held, held = False, self.lane.held
        del held[0 if held[0] is self else bisect_left(held, self.serial, key=_SERIAL)]
        if not held:
            self.lane.cancel_openings()
        self.lane.wake()

    def stop(self) -> None:
        """Note that the engine no longer has the call."""
        lane = self.lane
        lane.running.discard(self)
        if not lane.running:
            lane.replica = None
            if lane.held:
                lane.wake()

    def release_drain(self) -> None:
        """Let the node's drain end without this call."""
        if (node := self._node) is not None and not node._is_closed:
            node._count_handlers(-1)
        self._node = None


class Lane:
    """The calls for one broker. It keeps no peer alive, so a dropped one still closes.

    At the peer that it uses, a lane is in one of these states:

    - *Closed*: `subjects` lacks the peer, and no call is `running`. The first `held` call opens it.
    - *Reopening*: it is closed, and a call has ended before it could open it. A request in
      `openings` goes on for the other held calls.
    - *Catching up*: it is open, and the `held` calls are sent in order.
    - *Flowing*: it is open and none is held, so new calls go straight to the subject `flowing`.
    - *Closing*: a call was refused, and the held ones wait for those that are still `running`.
    - *On trial*: it was reopened during an `outage`, and runs one call. It closes if that call is
      refused too, and catches up after any other reply. Under a steady load the first held call is
      always about to be cancelled or to time out. So each call that ends without a reply lets two
      more run, until one lives long enough.

    The remaining fields choose a group's gateway.
    """

    def __init__(self) -> None:
        self.running: set[Ticket] = set()
        """The calls that the engine has, in its queue or in flight."""
        self.held: deque[Ticket] = deque()
        self.subjects: WeakKeyDictionary[Peer, str] = WeakKeyDictionary()
        """The subject to use at each peer where the lane is open."""
        self.flowing: str | None = None
        """Caches the subject of the last call, for as long as others may simply follow it."""
        self.outage: Error | None = None
        """The last refusal, until a call has ended in another way."""
        self.is_in_doubt = False
        """Whether an outage was reported since the last reply, or a call has missed its reply."""
        self._running_max = math.inf
        """Finite during a trial."""
        self.openings: dict[Peer, Waiter] = {}
        """The requests that open the lane in the background, for as long as calls are held."""
        self.replica: Replica | None = None
        """In a group, the gateway that has the running calls."""
        self.replied_at = 0.0
        """When that gateway was chosen, or has last replied to a call."""
        self.active_at = 0.0
        """The same, or when it has last passed a probe in good time."""
        self.round_trip = 0.0
        """The seconds that a group's gateway has last taken to open the lane, or for a call."""
        self.paths = Paths()
        self._batch, self._last_woken = _BATCH_MAX, -1

    def wake(self) -> None:
        """Wake the first held call, and those behind it that can follow or have timed out."""
        if not self.held or self.held[0].notifier is None:
            return
        is_catching_up = self.running and self.subjects and self._running_max == math.inf
        count = self._next_batch() if is_catching_up else 1
        for index, ticket in enumerate(self.held):
            if index >= count and ticket.deadline > monotonic():
                break
            if ticket.notifier is not None:
                ticket.notifier.notify()
                ticket.notifier, self._last_woken = None, ticket.serial

    def is_full(self) -> bool:
        """Whether a trial allows no further running call."""
        return len(self.running) >= self._running_max

    def note_refusal(self, outage: Error | None) -> None:
        """Begin a trial. Without an ``outage``, the gateway has only found the lane closed."""
        if outage is not None:
            self.outage = outage
            self.is_in_doubt = True
        if self.is_in_doubt:  # The refusal that closed the lane may have gone to a cancelled call.
            self._running_max = 1

    def note_no_reply(self) -> None:
        """Widen a trial, because a running call was cancelled or has timed out."""
        self.is_in_doubt = True
        self._allow(self._running_max + 1)

    def note_reply(self) -> None:
        """End a trial."""
        self.is_in_doubt = False
        self._allow(math.inf)

    def _allow(self, running_max: float) -> None:
        self.outage = None
        if running_max > self._running_max:
            self._running_max = running_max
            self.wake()

    def cancel_openings(self) -> None:
        """End the `openings`, which would otherwise hold up a drain."""
        while self.openings:
            peer, waiter = self.openings.popitem()
            peer._interrupt(waiter, Closed("no call waits for the lane"))

    def _next_batch(self) -> int:
        """Shrink the batch if calls have run out of turn, as Trio allows, and slept again."""
        was_in_order = self.held[0].serial > self._last_woken
        self._batch = min(4 * self._batch, _BATCH_MAX) if was_in_order else self._batch // 2 + 1
        return self._batch


class Lanes:
    """The lanes to one peer or group. There is one until a gateway reports its layout."""

    def __init__(self, bypassed_on: int | None = NO_CONNECTION) -> None:
        self.bypassed_on = bypassed_on
        """The id of a connection whose server has no lanes, so that publishes on it are sent as
        ordinary requests. Otherwise `NO_CONNECTION`.
        """
        self.partitions = self.brokers = 1
        self.by_broker: defaultdict[int, Lane] = defaultdict(Lane)
        self.timeout_max = 0.0
        """The longest timeout of any call so far."""
        self.last_timeout: float | None = 0.0
        """The latest timeout that `timeout_max` includes."""

    def of(self, number: int) -> Lane:
        """Return the lane of a `wire.NUMBER`. The hot paths inline this."""
        return self.by_broker[number % self.partitions % self.brokers]

    def follow(self, number: int, timeout: float | None) -> Ticket | None:
        """Return a running ticket, if a call can simply follow the last one on its lane."""
        lane = self.by_broker[number % self.partitions % self.brokers]
        if lane.flowing is None or timeout != self.last_timeout:
            return None
        ticket = Ticket()
        ticket.lane, ticket.number, ticket.subject = lane, number, lane.flowing
        ticket.serial, ticket.is_held = next(serials), False
        lane.running.add(ticket)
        return ticket

    def flowing_subject(self, number: int) -> str | None:
        """Return a lane's subject if a call may be sent on it now. Any thread may call this."""
        lane = self.by_broker.get(number % self.partitions % self.brokers)
        return None if lane is None else lane.flowing

    def arrange(self, partitions: int, brokers: int, source: Replica | None) -> None:
        """Move all calls to the lanes of a layout, if it is new. Those lanes are not open yet."""
        if (partitions, brokers) == (self.partitions, self.brokers):
            return
        old = self.by_broker.values()
        self.partitions, self.brokers, self.by_broker = partitions, brokers, defaultdict(Lane)
        tickets = (ticket for lane in old for ticket in (*lane.running, *lane.held))
        for ticket in sorted(tickets, key=_SERIAL):
            lane = self.of(ticket.number)
            if ticket.is_held:
                lane.held.append(ticket)
                # Another gateway may still have the old layout, and would undo this.
                lane.replica = lane.replica or source
            else:
                lane.running.add(ticket)
                lane.replica = ticket.lane.replica
            ticket.lane = lane
        for lane in old:
            lane.cancel_openings()
        for lane in self.by_broker.values():
            lane.wake()
