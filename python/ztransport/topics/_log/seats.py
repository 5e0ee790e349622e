"""Chooses which of the processes that share a name reads a partition.

A stream keeps its role. When the role changes, the stream is outdated and the broker resets it, and
the process learns its new role from the next one. So no handover has a state that one side knows
and the other may have missed.
"""

from typing import Final, NamedTuple

from ztransport._broker.wire import Claim, Intent, Role

SEAT_SECONDS: Final = 5.0
"""How long a replica without a stream still counts. The two ends of a silent path can notice its
loss one ``ping_interval_ms`` apart.
"""


class Ticket(NamedTuple):
    """Identifies one stream of a replica. Two tickets may be equal, so compare them with ``is``."""

    replica: str
    role: Role
    is_handover: bool
    """Whether the stream gets the partition that another replica had before."""


class _Seat(NamedTuple):
    serial: int
    ticket: Ticket | None
    """The replica's open stream, or `None` if it has had none since `left_at`."""
    left_at: float


class Seats:
    """The replicas of one name in the partition ``number``. Each has a *seat*."""

    def __init__(self, number: int, offset: int, reader: str | None, now: float) -> None:
        self._number = number
        self.offset = offset
        """What the replicas have acknowledged. A process that does not share may be further on."""
        self.reader = reader
        self._last_reader = reader
        self._seats = {} if reader is None else {reader: _Seat(0, None, now)}

    def __len__(self) -> int:
        return len(self._seats)

    def __contains__(self, replica: str) -> bool:
        return replica in self._seats

    @property
    def is_attended(self) -> bool:
        """Whether any replica has a stream."""
        return any(seat.ticket for seat in self._seats.values())

    @property
    def awaits_reader(self) -> bool:
        """Whether the reader has no stream, so that it may have crashed."""
        return self.reader is not None and self._seats[self.reader].ticket is None

    def present(self, now: float) -> list[str]:
        """Return the replicas whose seats have not expired, in their order."""
        since = now - SEAT_SECONDS
        seats = self._seats.items()
        return sorted(replica for replica, seat in seats if seat.ticket or seat.left_at > since)

    def is_current(self, ticket: Ticket) -> bool:
        """Whether a stream still has its role, and is its replica's latest."""
        seat = self._seats.get(ticket.replica)
        return seat is not None and seat.ticket is ticket

    def is_overtaken(self, claim: Claim) -> bool:
        """Whether a later stream of the process has arrived first, as behind a frozen gateway."""
        seat = self._seats.get(claim.replica)
        return seat is not None and claim.serial < seat.serial

    def advance(self, offset: int) -> None:
        self.offset = max(self.offset, offset)

    def take(self, claim: Claim, now: float) -> Ticket:
        """Make a new stream the only one of its replica, and return its role."""
        replica = claim.replica
        if claim.resumes and not self.is_attended:  # The outage may have hit them all.
            self.restart_timer(now)
        self._seats[replica] = _Seat(claim.serial, None, now)
        if claim.intent is Intent.LEAVES:
            del self._seats[replica]
        self._expire(now)
        if claim.intent is Intent.IDLE and self.reader == replica:
            self.reader = None
        self.review(now)
        role = self._role_of(replica)
        reads = role < Role.WAITS
        is_handover = reads and self._last_reader not in (None, replica)
        ticket = Ticket(replica, role, is_handover)
        if reads:
            self._last_reader = replica
        if role is not Role.LEFT:
            self._seats[replica] = _Seat(claim.serial, ticket, now)
        return ticket

    def release(self, ticket: Ticket, now: float, *, for_good: bool) -> None:
        """Record the end of a stream. Unless it is ``for_good``, its seat lasts a little longer."""
        if not self.is_current(ticket):
            return
        self._vacate(ticket.replica, now)
        if for_good:
            del self._seats[ticket.replica]
            self.review(now)

    def restart_timer(self, now: float) -> None:
        """Give a reader without a stream its whole time to return."""
        if self.reader is not None and self.awaits_reader:
            self._vacate(self.reader, now)

    def review(self, now: float) -> None:
        """Remove expired seats, replace a missing reader, and outdate streams in a wrong role."""
        self._expire(now)
        if self.reader not in self._seats:
            self.reader = self._choice()
        for replica, seat in self._seats.items():
            if seat.ticket and seat.ticket.role is not self._role_of(replica):
                self._vacate(replica, now)

    def _expire(self, now: float) -> None:
        self._seats = {replica: self._seats[replica] for replica in self.present(now)}

    def _vacate(self, replica: str, now: float) -> None:
        self._seats[replica] = _Seat(self._seats[replica].serial, None, now)

    def _choice(self) -> str | None:
        """Return the replica that should read. All brokers agree, without talking to each other."""
        if not self._seats:
            return None
        return sorted(self._seats)[self._number % len(self._seats)]

    def _role_of(self, replica: str) -> Role:
        if replica not in self._seats:
            return Role.LEFT
        if replica != self.reader:
            return Role.WAITS
        return Role.READS if replica == self._choice() else Role.YIELDS
