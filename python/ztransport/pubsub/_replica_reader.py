"""Reads one partition as one of a name's *replicas*, which are its processes with ``shared=True``.

Each stream opens with a `Claim`, which says whether the replica can give the partition away, and
its first message gives the replica's `Role`. The broker resets the stream when that role changes.
So a replica never asks for anything within a stream: it opens another one.
"""

from __future__ import annotations

import itertools
import math
import os
import socket
import time
from collections.abc import Callable, Mapping
from typing import Final
from weakref import WeakKeyDictionary

import ztransport as zt
from ztransport._backends import base
from ztransport._broker import refusals, wire
from ztransport._broker.wire import ROLE, Claim, Intent, Role
from ztransport.pubsub._reader import HEADER, NO_EPOCH, Feed, OnGap, Reader
from ztransport.pubsub._source import Attempt, Server, Source

_PATIENCE_SECONDS: Final = 1.0
"""How long a yielding partition delivers nothing to a program that waits for a message, and
acknowledges none of that partition. The program may be collecting messages, and would wait for
ever. The time doubles until the partition has moved, because the program may also have long jobs.
"""

_serials: Final = itertools.count(1)
_identities: Final[WeakKeyDictionary[Server, str]] = WeakKeyDictionary()


def _identity_at(server: Server) -> str:
    """Return `Claim.replica`. It sorts by age, so a new replica leaves partition 0 where it is."""
    if server not in _identities:
        token = f"{time.time_ns():016x}{os.urandom(8).hex()}"
        _identities[server] = f"{token} {socket.gethostname()}:{os.getpid()}"
    return _identities[server]


def _is_reassignment(error: Exception | None) -> bool:
    return isinstance(error, zt.Rejected) and error.code == wire.REASSIGNED


class ReplicaSource(Source):
    """Opens the streams of a `subscribe` call with ``shared=True``."""

    is_stopping = False
    """Whether the program gets no more messages, so that each idle partition is given up."""
    is_leaving = False
    """Whether the program acknowledges no more either, so that every partition is given up."""
    is_unsubscribing = False
    """Whether the program unsubscribes, for which each partition needs a seat."""

    async def _open_once(
        self, attempt: Attempt, metadata: Mapping[str, bytes], peer: zt.Peer
    ) -> tuple[zt.Stream, bytes]:
        # Each stream gets its own serial, so one that a frozen gateway has delayed replaces none.
        claim = wire.claim_of(metadata)
        if claim is None:  # It is a query for the number of partitions.
            return await super()._open_once(attempt, metadata, peer)
        while True:
            numbered = {wire.CLAIM_KEY: claim._replace(serial=next(_serials)).encode()}
            try:
                return await super()._open_once(attempt, {**metadata, **numbered}, peer)
            except zt.Rejected as error:  # The reset has overtaken the first message.
                if not _is_reassignment(error):
                    raise

    def note_misrouting(self, error: zt.Rejected) -> None:
        """Like `Source.note_misrouting`, but ignore the end of a role."""
        if not _is_reassignment(error):
            super().note_misrouting(error)


class ReplicaReader(Reader):
    """A `Reader` that delivers only while its partition is this replica's.

    To deliver nothing, it *pauses*: it hides its stream from `Merge.take`. That also makes each
    acknowledgement of the partition pass through `Merge.commit`.
    """

    _source: ReplicaSource

    def __init__(
        self, source: ReplicaSource, partition: object, position: bytes, on_gap: OnGap | None
    ) -> None:
        super().__init__(source, partition, position, on_gap)
        self._paused: Feed | None = None
        self._role: Role | None = None
        """The role that the last stream has brought."""
        self._claimed_offset: int | None = None
        """The committed offset that the last claim has carried; `None` before the first."""
        self._has_failed = False
        self._now = base.running().now  # A callback of asyncio could not find its loop's clock.
        self._patience = _PATIENCE_SECONDS
        self.starves_at = math.inf
        """When a yielding partition must deliver again, if the program is waiting then."""

    @property
    def must_resume(self) -> bool:
        """As `Reader.must_resume`. A paused stream is not exhausted."""
        return self._paused is None and super().must_resume

    @property
    def newest(self) -> Feed | None:
        """As `Reader.newest`, but it may be paused."""
        return super().newest or self._paused

    @property
    def is_moving(self) -> bool:
        """Whether the partition is given up as soon as the program holds none of its messages."""
        return self._role is Role.YIELDS or self._source.is_stopping

    @property
    def has_seat(self) -> bool:
        """Whether the broker may count this replica in, and a stream could end that."""
        if self._has_failed or self._claimed_offset is None:
            return False
        if self._role is None:  # An unanswered claim is worth no wait for an unreachable broker.
            return self._source.is_up and not self._is_failing
        return self._role is not Role.LEFT

    @property
    def _holds(self) -> bool:
        return self.cursor.committed < self.cursor.next_offset

    @property
    def _must_leave(self) -> bool:
        source = self._source
        is_done = source.is_leaving or (source.is_stopping and not self._holds)
        return is_done and not source.is_unsubscribing

    @property
    def _is_broken(self) -> bool:
        return (feed := self.newest) is not None and feed.stream._is_broken_off

    def _pause(self) -> None:
        if self.feed is not None:
            self._paused = self.feed
            self.feed = None

    def _unpause(self) -> None:
        if self._paused is not None:
            self.feed = self._paused
            self._paused = None

    def _fence(self) -> None:
        """Pause after a stream has broken. Only the next shows whether its messages are ours."""
        if self._is_broken:
            self._pause()

    def hold_back(self) -> None:
        """Deliver nothing more from a partition that is moving, unless the program starves."""
        if self.is_moving and not self._successors:
            self._pause()
            self.starves_at = self._now() + self._patience

    def relieve(self) -> None:
        """Deliver again until the next acknowledgement, because the program has starved."""
        self.starves_at = math.inf
        self._patience *= 2
        self._unpause()
        self._fence()

    def commit(self) -> None:
        """As `Reader.commit`, also on a paused stream."""
        is_paused = self._paused is not None
        self._unpause()
        super().commit()
        if is_paused:
            self._pause()

    def note_end(self) -> bool:
        """As `Reader.note_end`. It first ends a stream whose successor gives the partition up."""
        if self._must_release():
            self._drop_newest()
        self._fence()
        is_needed = super().note_end() and not self._has_failed
        return is_needed and (self.has_seat or not self._must_leave)

    def _must_release(self) -> bool:
        if self.newest is None or self._is_broken or self._source.is_unsubscribing:
            return False
        return self._must_leave or (self._role is Role.YIELDS and not self._holds)

    def _drop_newest(self) -> None:
        self._unpause()
        super()._drop_newest()
        self._fence()
        self._retry_at = -math.inf

    async def reopen(self, on_failure: Callable[[], object]) -> None:
        """As `Reader.reopen`, but without its pause if a role has changed: nobody reads then."""
        feed = self.newest
        if feed is not None and _is_reassignment(refusals.error_of(feed.stream)):
            self._retry_at = -math.inf
        try:
            await super().reopen(on_failure)
        except Exception:
            self._has_failed = True
            raise

    def _metadata(self) -> dict[str, bytes]:
        self._fence()
        # A stopping broker finishes its streams, whose messages are still delivered.
        may_deliver = self.newest is not None and self._paused is None and not self._is_broken
        if self._must_leave:
            intent = Intent.LEAVES
        elif self._holds or may_deliver:
            intent = Intent.HOLDS
        else:
            intent = Intent.IDLE
        resumes = self._role is not None or intent is Intent.LEAVES
        claim = Claim(0, intent, resumes, _identity_at(self._source.server))
        self._claimed_offset = self.cursor.committed
        return super()._metadata() | {wire.CLAIM_KEY: claim.encode()}

    def _accept(self, stream: zt.Stream, first: bytes) -> None:
        feed = self._parse(stream, first)
        if len(first) < HEADER.size + ROLE.size:
            self._source.abandon(stream)
            raise zt.NotSupported(
                "a broker of 0.17.0 would give each replica every message: upgrade the brokers"
                " before you pass shared=True"
            )
        role, floor = ROLE.unpack_from(first, HEADER.size)
        self._role = Role(role)
        if self._role is not Role.YIELDS:
            self._patience = _PATIENCE_SECONDS
            self.starves_at = math.inf
        if self._role is Role.LEFT:
            self._source.abandon(stream)
            self.close()
            self._opened_at = math.inf  # The claim has carried every acknowledgement.
            return
        if self.cursor.epoch == NO_EPOCH and feed.epoch in self._source.first_epochs:
            self.cursor.epoch = feed.epoch  # The partition was added, so it is read from offset 0.
        if self.cursor.epoch == feed.epoch:  # What other replicas have acknowledged is no gap.
            self.cursor.skip_to(min(floor, feed.start - feed.dropped))
        # The old stream is read to its end only if the new one cannot repeat its messages.
        self._unpause()
        self._adopt(feed)

    def _switch_to(self, feed: Feed) -> None:
        super()._switch_to(feed)
        self.hold_back()
        self._fence()

    def begin_unsubscribing(self) -> None:
        """As `Reader.begin_unsubscribing`. The other replicas need the last acknowledgements."""
        feed = self.newest
        if feed is not None and not feed.is_finished:
            self.commit()
            is_ahead = self.cursor.committed > max(feed.offset, self._claimed_offset or 0)
            if is_ahead:  # Only a new stream's position can carry them.
                self._drop_newest()
        super().begin_unsubscribing()

    async def try_unsubscribing(self) -> bool:
        """As `Reader.try_unsubscribing`. A change of roles also takes a new stream."""
        try:
            return await super().try_unsubscribing()
        except zt.Rejected as error:
            if not _is_reassignment(error):
                raise
        self._drop_finished()
        return False

    def close(self) -> None:
        """As `Reader.close`."""
        self._unpause()
        super().close()
