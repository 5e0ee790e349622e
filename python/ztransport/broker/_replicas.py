"""Seats the streams of the subscribers that share a name, and resets them when a role changes."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import Final, NamedTuple

import trio

import ztransport as zt
from ztransport._broker.wire import REASSIGNED, Claim, Intent, Role
from ztransport.topics._log.cursor import Cursor
from ztransport.topics._log.log import Log
from ztransport.topics._log.name import Name
from ztransport.topics._log.seats import Ticket
from ztransport.topics._subscribing import Enrolment, Opening, Request
from ztransport.topics._table import Table

_POLL_SECONDS: Final = 0.05


class Seating(NamedTuple):
    """What a replica's stream does in a partition."""

    opening: Opening
    role: Role
    floor: int
    """The offset below which the replicas have acknowledged everything."""
    acknowledge: Callable[[int], object]


class Replicas:
    """The open streams of all replicas. The seats themselves are part of each log."""

    def __init__(self, table: Table) -> None:
        self._subscribing = table.subscribing
        self._commits = table.commits
        self._now = table.clock.now
        self._streams: dict[tuple[Log, Name], dict[zt.Stream, Ticket]] = {}
        self.handovers = 0

    def review(self) -> None:
        """Move the partitions of the replicas whose seats have expired. Call it once a second."""
        for log, name in [*self._streams]:
            self._review(log, name)

    def _review(self, log: Log, name: Name) -> None:
        log.subscribers.review_seats(name, self._now())
        self._reset_outdated(log, name)

    def _reset_outdated(self, log: Log, name: Name) -> None:
        for stream, ticket in [*self._streams.get((log, name), {}).items()]:
            if name.seats is None or not name.seats.is_current(ticket):
                with suppress(zt.Error):
                    stream.reset(_reassigned())

    async def wait_for_reader(self, stream: zt.Stream, log: Log, key: str, claim: Claim) -> None:
        """Delay a new subscription until the reader has returned, or has lost its seat.

        A program must not find its topic empty only because its predecessor has just crashed.
        """
        if claim.resumes or claim.intent is Intent.LEAVES:
            return
        while (name := log.subscribers.subscribed(key)) and name.seats:
            if claim.replica in name.seats:
                return
            self._review(log, name)
            if not (name.seats and name.seats.awaits_reader):
                return
            await trio.sleep(_POLL_SECONDS)
            stream._check_open()

    @contextmanager
    def seated(
        self, stream: zt.Stream, log: Log, key: str, request: Request, claim: Claim
    ) -> Iterator[Seating]:
        """Give a stream its role during the block. If it finishes, its replica unsubscribes."""
        if claim.intent is Intent.LEAVES and log.subscribers.subscribed(key) is None:
            yield _standby(Role.LEFT, log.messages.end)
            return
        enrolment = self._subscribing.enrol(log, key, request)
        name = enrolment.name
        ticket = self._take_seat(log, name, claim, request.position)
        with self._holding(stream, log, name, ticket), ExitStack() as stack:
            seats = name.share()
            if ticket.role < Role.WAITS:
                yield self._read(stack, log, enrolment, request, ticket.role)
            else:
                yield _standby(ticket.role, seats.offset)

    def _take_seat(self, log: Log, name: Name, claim: Claim, position: int | None) -> Ticket:
        seats = name.share()
        if seats.is_overtaken(claim):
            raise _reassigned()
        if claim.replica not in seats and claim.intent is not Intent.LEAVES:
            self._subscribing.check_capacity(len(seats.present(self._now())))
        ticket = log.subscribers.take_seat(name, claim, position, self._now())
        self.handovers += ticket.is_handover
        self._commits.save(log)
        self._reset_outdated(log, name)
        return ticket

    @contextmanager
    def _holding(self, stream: zt.Stream, log: Log, name: Name, ticket: Ticket) -> Iterator[None]:
        if ticket.role is Role.LEFT:
            yield
            return
        streams = self._streams.setdefault((log, name), {})
        streams[stream] = ticket
        try:
            yield
        finally:
            del streams[stream]
            if not streams:
                del self._streams[log, name]
            unsubscribes = stream.is_peer_finished
            log.subscribers.leave_seat(name, ticket, self._now(), unsubscribes=unsubscribes)
            self._commits.save(log)
            self._reset_outdated(log, name)

    def _read(
        self, stack: ExitStack, log: Log, enrolment: Enrolment, request: Request, role: Role
    ) -> Seating:
        name = enrolment.name
        seats = name.share()
        position = None if seats.offset == name.offset else seats.offset
        request = request._replace(position=position)
        opening = stack.enter_context(self._subscribing.subscribe(log, request))
        cursor = opening.cursor

        def acknowledge(offset: int) -> None:
            self._subscribing.acknowledge(log, cursor, offset)
            seats.advance(cursor.offset)

        # The reader is stored first, so that a crash moves nothing away from a busy replica.
        opening = opening._replace(must_be_stored=True, replayed=enrolment.replayed)
        return Seating(opening, role, seats.offset, acknowledge)


def _standby(role: Role, floor: int) -> Seating:
    """Describe a stream that retains nothing, and leaves the report of a loss to the reader."""
    cursor = Cursor(floor)
    return Seating(Opening(cursor, None), role, floor, cursor.advance)


def _reassigned() -> zt.Error:
    return zt.Rejected(REASSIGNED, "the partition's reader changes: subscribe again").passed_on()
