"""The membership interface that both protocols share: members, events and commands."""

from __future__ import annotations

import logging
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Generator, Mapping, Sequence
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import replace
from functools import partial
from types import MappingProxyType
from typing import Any, Final, Self
from weakref import WeakSet

from ztransport._backends.resolver import engine_form
from ztransport._backends.udp import host_port
from ztransport._base.public import public
from ztransport._cluster.report import Report
from ztransport._cluster.views import ClusterStatistics, Member, MemberEvent, RotationProgress
from ztransport._core.node import Node
from ztransport._core.stream import Done
from ztransport._errors import Closed, ConfigurationError, Error
from ztransport._ztransport import Notifier

LEAVE_TIMEOUT_SECONDS: Final = 5.0
"""The default time that ``open_cluster`` waits on exit for the leave to be announced."""

ALONE_SECONDS: Final = 5
"""The time after which a member that has found no other member logs a warning."""

ALONE: Final = (
    "%s has found no other member for %d s and keeps trying. Its seeds: %s. Unless it is the first "
    "member, check that one of them runs, has the same cluster name and key, and can be reached"
)

REFLECTED: Final = (
    "%s has found no other member for %d s and keeps trying. Its seeds: %s. A seed leads back to "
    "this member itself, as a balancer's address can. Unless it is the first member, give it the "
    "addresses of other members, such as those of a headless Service"
)

_logger = logging.getLogger("ztransport")

FOR_HANDLER: Final = ContextVar("FOR_HANDLER", default=False)
"""Whether the current task waits on behalf of a blocking handler's thread."""

PASSED_MEMBERS_MAX: Final = 65_536
"""How many members an event iterator remembers that joined and then left or failed before it
reported the join. Beyond that, the oldest is never reported.
"""


class Roster:
    """The cluster's present members, and the iterators that report their changes."""

    def __init__(
        self,
        own: Member,
        note_presence: Callable[[str, str, bool], None] = lambda *_: None,
        report: Callable[[MemberEvent], None] = lambda _: None,
    ) -> None:
        """Start with only the local member, ``own``.

        ``note_presence(name, address, is_present)`` is called when another member joins, leaves or
        fails, and ``report`` with every event of another member.
        """
        self.own_name: Final = own.name
        self._note_presence = note_presence
        self._report = report
        self._members = {own.name: own}
        self.own = own
        """This member."""
        self.snapshot: tuple[Member, ...] | None = None
        """The cached value of `members`; `None` after a change, until the next read."""
        self._readers: WeakSet[MemberEvents] = WeakSet()

    @property
    def members(self) -> tuple[Member, ...]:
        """The members present in the order of their names, with this one but no other observer."""
        if self.snapshot is None:
            self.snapshot = tuple(
                member
                for name, member in sorted(self._members.items())
                if name == self.own_name or not member._is_observer
            )
        return self.snapshot

    def put(self, member: Member) -> None:
        """Store a member's current state and, for other members, notify the event iterators.

        A member that is reported as left or dead without being stored here has both joined and gone
        since the last update.
        """
        before = self._members.get(member.name)
        if before == member:
            return
        self.snapshot = None
        if member.is_present or member.name == self.own_name:
            self._members[member.name] = member
        else:
            self._members.pop(member.name, None)
        if member.name == self.own_name:
            self.own = member
            return
        has_moved = before is not None and before.address != member.address
        if before is not None and has_moved:
            self._note_presence(before.name, before.address, False)
        if before is None or has_moved or not member.is_present:
            self._note_presence(member.name, member.address, member.is_present)
        self._notify_readers(before, member)
        for event in changes(before, member):
            self._report(event)

    def _notify_readers(self, before: Member | None, member: Member) -> None:
        """Report a change to the event iterators, for which an observer is no member."""
        if before is not None and before._is_observer:
            if not member.is_present:
                return
            before = None
        if member._is_observer:
            if before is None:
                return
            member = replace(before, state="left")
        for reader in self._readers:
            reader._note(before, member)

    def add_reader(self, reader: MemberEvents) -> None:
        """Register an event iterator by weak reference, and queue a join for every other member."""
        self._readers.add(reader)
        for member in self.members:
            if member.name != self.own_name:
                reader._note(None, member)


@public("ztransport")
class MemberEvents:
    """An asynchronous iterator over changes of other members.

    It starts with ``joined`` for every present member, so that no change is missed. Unread changes
    of one member are coalesced, so a slow reader uses bounded memory and still sees each member's
    final state. A member that joined and ended unread yields both events; up to 65,536 of those are
    kept. Iteration ends when this member has left.
    """

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        # The changes that this iterator has not reported yet. By member name: the state that it
        # reported last (None if it never did), and the current state.
        self._unread: dict[str, tuple[Member | None, Member]] = {}
        # The names in `_unread` of members that joined and then left or failed before this iterator
        # reported the join, oldest first. Their number is bounded by `PASSED_MEMBERS_MAX`.
        self._passed: dict[str, None] = {}
        # How the member that this iterator reported last has ended, if it has, by names in
        # `_unread`. It may have started again since.
        self._ends: dict[str, Member] = {}
        self._ready: deque[MemberEvent] = deque()
        cluster._roster.add_reader(self)

    def __aiter__(self) -> Self:
        """Iterate over the changes."""
        return self

    async def __anext__(self) -> MemberEvent:
        """Return the next change. A cancelled call consumes none."""
        while (event := self._take()) is None:
            if self._cluster._must_stop_waiting():
                raise self._cluster._failure or StopAsyncIteration
            await self._cluster._changed()
        return event

    def _put_back(self, event: MemberEvent) -> None:
        self._ready.appendleft(event)
        self._cluster._notifier.notify()

    def _note(self, before: Member | None, now: Member) -> None:
        read, _ = self._unread.pop(now.name, (before, now))
        self._passed.pop(now.name, None)
        self._unread[now.name] = (read, now)
        if read is not None and not now.is_present and now.generation == read.generation:
            self._ends[now.name] = now
        if not now.is_present and (read is None or not read.is_present):
            self._note_passed(now.name)

    def _note_passed(self, name: str) -> None:
        self._passed[name] = None
        if len(self._passed) > PASSED_MEMBERS_MAX:
            oldest = next(iter(self._passed))
            del self._passed[oldest], self._unread[oldest]
            self._ends.pop(oldest, None)

    def _take(self) -> MemberEvent | None:
        while not self._ready and self._unread:
            name = next(iter(self._unread))
            self._passed.pop(name, None)
            read, now = self._unread.pop(name)
            end = self._ends.pop(name, None)
            if end is not None and end.generation != now.generation:
                self._ready.extend(changes(read, end))
                read = end
            self._ready.extend(changes(read, now))
        return self._ready.popleft() if self._ready else None


def changes(before: Member | None, now: Member) -> tuple[MemberEvent, ...]:
    """Return the events between two states of a member. A restart is a failure and a join."""
    if before is None or not before.is_present:
        if now.is_present:
            return (MemberEvent("joined", now),)
        arrived = replace(now, state="alive")
        return (MemberEvent("joined", arrived), *changes(arrived, now))
    if now.state == "left":
        return (MemberEvent("left", now),)
    if now.state == "dead":
        return (MemberEvent("failed", now),)
    if before.generation != now.generation:
        failed = replace(before, state="dead")
        return (MemberEvent("failed", failed), MemberEvent("joined", now))
    if (before.state, now.state) == ("alive", "suspect"):
        return (MemberEvent("suspected", now),)
    previous = (before.state, before.address, before.properties)
    if previous != (now.state, now.address, now.properties):
        return (MemberEvent("updated", now),)
    return ()


@public("ztransport")
class KeyRotation(ABC):
    """A key rotation that was started on this member.

    It proceeds in the background. Await it to wait until the old key is discarded.
    """

    @property
    @abstractmethod
    def progress(self) -> RotationProgress:
        """The rotation's progress."""

    @property
    def laggards(self) -> tuple[str, ...]:
        """The names of up to 32 members that lack the new key, or were given another one."""
        return self.progress.laggards

    @abstractmethod
    def __await__(self) -> Generator[Any, Any, None]:
        """Wait until all members have the new key and the old one is discarded."""


@public("ztransport")
class Cluster(ABC):
    """This node's membership of a cluster."""

    def __init__(self, node: Node, own: Member) -> None:
        self.node: Final = node
        """The node that is the member."""
        self._report = Report(node)
        self._roster = Roster(own, node._note_member, self._report.event)
        self._has_joined = False
        self._notifier = Notifier(node.engine)
        self._ended = False
        # True once this member has given up its name. It then ends with its node's drain.
        self._is_replaced = False
        self._ended_signal = Notifier(node.engine)
        self._failure: Error | None = None
        node._memberships.add(self)

    @property
    def members(self) -> tuple[Member, ...]:
        """The members present, alive or suspected, by name; this one is among them.

        The command ``ztransport members`` is no member, neither here nor in `events`.
        """
        return self._roster.members

    @property
    def own(self) -> Member:
        """This member."""
        return self._roster.own

    def events(self) -> MemberEvents:
        """Read the changes of other members: ``async for event in cluster.events()``.

        The first events report the members that are already present. There may be several readers.
        """
        return MemberEvents(self)

    @abstractmethod
    async def converged(self) -> None:
        """Wait until this member has joined and its view matches those it receives.

        It waits for as long as no seed replies. So give the first member no seeds, or only its own
        address, as advertised or on loopback.
        """

    @abstractmethod
    def update_properties(self, properties: Mapping[str, bytes | str]) -> Done:
        """Replace this member's properties, effective immediately. Awaiting is optional."""

    @abstractmethod
    async def leave(self) -> None:
        """Leave the cluster, and wait until that is announced. Cancelling does not stop it."""

    @abstractmethod
    def rotate_key(self, key: bytes) -> KeyRotation:
        """Start replacing the cluster key on this member with ``key``, 32 random bytes.

        A member that starts with the old key while that is being retired gets `ConfigurationError`.
        If one of two members fails with a wrong key, the other cannot tell which is right, and
        waits for up to 24 hours. A member that finishes a rotation to a wrong key before it learns
        of the right one must be restarted.
        """

    @abstractmethod
    def statistics(self) -> ClusterStatistics:
        """Return counters since the cluster was opened."""

    @abstractmethod
    def _dropped(self) -> dict[str, int]:
        """Return the number of dropped messages for every reason, even if it is 0."""

    @property
    def _is_joined(self) -> bool:
        """Whether `members` has a seed's members, or there is nothing to wait for."""
        return self._has_joined or self._ended

    def _watch_seeds(self, seeds: Sequence[str]) -> None:
        """Log a warning later if no seed address has answered. Joining keeps being retried."""
        if seeds:
            self.node._begin(partial(self._warn_if_alone, seeds))

    async def _warn_if_alone(self, seeds: Sequence[str]) -> None:
        await self.node._driver.sleep(ALONE_SECONDS)
        if len(self.members) == 1 and not self._ended:
            # An exception from the program's log filters or handlers must not end this task.
            with suppress(Exception):
                text = REFLECTED if self._has_met_itself() else ALONE
                _logger.warning(text, self.own.name, ALONE_SECONDS, ", ".join(seeds))

    def _has_met_itself(self) -> bool:
        """Whether one of this member's join requests has come back to it."""
        return False

    async def _changed(self) -> None:
        """Wait until a member has changed or the membership has ended."""
        await self._notifier.wait()

    def _must_stop_waiting(self) -> bool:
        """Whether the current task must not wait for the membership any more.

        A member that a restart has replaced ends with its node's drain, and the drain waits for
        handlers. So a handler that waited for such a membership would hold up both.
        """
        return self._ended or (
            self._is_replaced and (FOR_HANDLER.get() or self.node._own_call() is not None)
        )

    def _check_member(self) -> None:
        """If the membership has ended, raise its failure or `Closed`."""
        if self._ended:
            raise self._failure or Closed("this member has left the cluster")

    def _node_closed(self) -> None:
        """End the membership with `Closed`, because its node was closed first."""
        if not self._ended:
            text = "the node was closed before its membership: exit open_cluster first"
            self._end(Closed(text))

    def _end(self, failure: Error | None) -> None:
        self._ended, self._failure = True, failure
        if failure is not None and not isinstance(failure, Closed):
            self._report.log(logging.ERROR, "%s is no longer a member: %s", str(failure))
        self._notifier.notify()
        self._ended_signal.notify()

    async def _until_ended(self, timeout: float) -> None:
        """Wait up to ``timeout`` seconds for the membership to end, even if cancelled."""
        if not self._must_stop_waiting():
            await self.node._driver.wait_bounded(self._ended_signal.wait(), timeout, shield=True)


def encoded(properties: Mapping[str, bytes | str] | None) -> Mapping[str, bytes]:
    """Return a read-only copy of properties, sorted by key, with strings encoded as UTF-8.

    Raises `ConfigurationError` for a value that is neither a string nor bytes.
    """
    given = {} if properties is None else properties
    if not isinstance(given, Mapping):
        raise ConfigurationError(f"properties must be a mapping, not {type(given).__name__}")
    pairs = {key: _value(key, value) for key, value in given.items()}
    return MappingProxyType(dict(sorted(pairs.items())))


def _value(key: object, value: object) -> bytes:
    if isinstance(key, str) and isinstance(value, bytes | bytearray | memoryview):
        return bytes(value)
    try:
        if isinstance(key, str) and isinstance(value, str):
            return value.encode()
    except UnicodeEncodeError:
        raise ConfigurationError(f"property {key!r} is a text that UTF-8 cannot hold") from None
    kinds = f"{type(key).__name__} and {type(value).__name__}"
    text = (
        f"property {key!r} is a pair of {kinds}: a key must be a text, and a value a text or bytes"
    )
    raise ConfigurationError(text)


def seed_list(seeds: Sequence[str]) -> list[str]:
    """Validate seed addresses and return them as a list. Raises `ConfigurationError`."""
    given = list(seeds)  # An iterator can be read only once.
    if isinstance(seeds, str) or not all(isinstance(seed, str) for seed in given):
        raise ConfigurationError(f'seeds must be a list such as ["host:port"], not {seeds!r}')
    for seed in given:
        host_port(seed)
    return [engine_form(seed) for seed in given]


def key_bytes(key: object) -> bytes:
    """Convert a bytes-like cluster key to `bytes`. The engine checks its length."""
    if isinstance(key, bytes | bytearray | memoryview):
        return bytes(key)
    kind = type(key).__name__
    raise ConfigurationError(f"a key must be 32 bytes, not {kind}: convert hex with bytes.fromhex")
