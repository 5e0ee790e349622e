"""The calls with which `ztransport topics` lists and changes topics, also through a gateway."""

from __future__ import annotations

import json
import os
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable
from fnmatch import fnmatchcase
from typing import Any, Final, NamedTuple, TypeAlias, TypeVar

import trio

import ztransport as zt
from ztransport import serving
from ztransport._broker import wire
from ztransport.config import REQUEST_TIMEOUT_SECONDS

Row: TypeAlias = dict[str, Any]
"""A partition or a subscriber, as a broker's listing describes it.

A partition also has ``broker``, the lowest number that leads to its broker, and ``is_routed``. That
is false for one that a broker has left from before the list of brokers changed, since the gateway
now sends the calls for that number to another broker.
"""

Metadata: TypeAlias = dict[str, bytes]

Item = TypeVar("Item")

_CALLS_MAX: Final = 32
"""The maximum number of calls in flight."""

_SILENCE_SECONDS: Final = 30.0
"""How long a verb may go without an answer. Its whole time has no limit."""

_NUMBERS_MAX: Final = 8
"""The most partitions that an error names."""


class Peeked(NamedTuple):
    """A stored message."""

    topic: str
    partition: int
    offset: int
    time: float
    payload: bytes


class Dropped(NamedTuple):
    """The numbers of messages that a partition has deleted and kept."""

    deleted: int
    kept: int


class Admin:
    """The brokers behind one address, and the partitions of the selected topics.

    A partition that fails gets no further calls, while the others go on. `problems` names them.
    """

    def __init__(self, node_id: str, peer: zt.Peer) -> None:
        self.node_id = node_id
        self.partitions: list[Row] = []
        self.failures: dict[int, str] = {}
        """The cause of each partition's failure, by its number."""
        self._peer = peer
        self._count = 0
        self._routes: dict[bytes, list[int]] = defaultdict(list)
        """For each broker's epoch, the numbers of the partitions that lead to that broker."""
        self._unrouted: set[tuple[str, int]] = set()
        """The topics and numbers of the partitions that a call has left out for lack of a route."""

    def problems(self) -> list[str]:
        """Say which partitions were not reached, and why."""
        by_cause = defaultdict(list)
        for number, cause in self.failures.items():
            by_cause[cause].append(number)
        found = [
            f"the result lacks {len(numbers)} of {self._count} partitions ({_listed(numbers)}):"
            f" {cause}"
            for cause, numbers in by_cause.items()
        ]
        return [*found, *self._unrouted_problems()]

    def _unrouted_problems(self) -> list[str]:
        by_broker = defaultdict(set)
        for row in self.partitions:
            is_left_out = (
                not row["is_routed"] and (row["topic"], row["partition"]) in self._unrouted
            )
            if is_left_out and (row["subscribers"] or has_messages(row)):
                by_broker[row["broker"]].add(row["partition"])
        return [
            f"the broker of partition {broker} still has partitions ({_listed(numbers)}) that this"
            " address now routes elsewhere: also run the command at that broker's own address"
            for broker, numbers in by_broker.items()
        ]

    async def find_brokers(self) -> None:
        """Find the broker of each partition. Raises an error only if none answers."""
        errors: dict[int, zt.Error] = {}

        async def probe(number: int) -> None:
            try:
                epoch = await self._peer.request("epoch", b"", metadata=_route(number))
                self._routes[epoch].append(number)
            except zt.Error as error:
                errors[number] = error

        header = await self._subscribe_and_finish(b"", wire.PARTITIONS_QUERY)
        (self._count,) = wire.PARTITIONS.unpack(header)
        await _for_each(range(self._count), probe)
        if not self._routes:
            raise errors[min(errors)]
        self.failures = {number: str(error) for number, error in errors.items()}

    async def select(self, topic: str) -> None:
        """Select the topic with this name, or else those that match it as a pattern, or all."""
        self.partitions = await self._list(os.fsencode(topic))
        if topic and not self.partitions:
            self.partitions = await self.matching(topic)

    async def matching(self, pattern: str) -> list[Row]:
        """Return the partitions of the topics that match a pattern."""
        return [row for row in await self._list(b"") if fnmatchcase(row["topic"], pattern)]

    async def refresh(self) -> None:
        """List the selected topics again."""
        topics = {row["topic"] for row in self.partitions}
        rows = await self._list(min(topics).encode() if len(topics) == 1 else b"")
        self.partitions = [row for row in rows if row["topic"] in topics]

    async def _list(self, topic: bytes) -> list[Row]:
        rows: list[Row] = []
        for epoch, numbers in list(self._routes.items()):
            try:
                rows += await self._list_broker(topic, numbers)
            except zt.Error as error:
                if len(self._routes) == 1:
                    raise
                del self._routes[epoch]
                self.failures = dict.fromkeys(numbers, _cause(error)) | self.failures
        return rows

    async def _list_broker(self, topic: bytes, numbers: list[int]) -> list[Row]:
        rows: list[Row] = []
        routed = set(numbers)
        first = min(numbers)
        metadata = _route(first)
        while True:
            page = json.loads(await self._peer.request(wire.LISTING, topic, metadata=metadata))
            rows += [
                {**row, "broker": first, "is_routed": row["partition"] in routed}
                for row in page["partitions"]
            ]
            if page["next"] is None:
                return rows
            metadata[wire.AFTER_KEY] = page["next"].encode()

    def entries_of(self, name: str) -> list[tuple[Row, Row]]:
        """Return each selected partition that has this subscriber, with the subscriber's entry."""
        return [
            (row, entry)
            for row in self.partitions
            for entry in row["subscribers"]
            if entry["name"] == name
        ]

    async def in_each(
        self, rows: Iterable[Row], call: Callable[[Row], Awaitable[Item]]
    ) -> list[tuple[Row, Item]]:
        """Make a call for each partition, and return those that succeed with their results.

        Raises `NotAuthorized`, because all other partitions would refuse the name too.
        """
        results: list[tuple[Row, Item]] = []

        async def attempt(row: Row) -> None:
            number = row["partition"]
            if not row["is_routed"]:
                self._unrouted.add((row["topic"], number))
            elif number not in self.failures:
                try:
                    results.append((row, await call(row)))
                except zt.NotAuthorized:
                    raise
                except zt.Error as error:
                    self.failures[number] = _cause(error)

        await _for_each(rows, attempt)
        return results

    async def peek(self, row: Row, place: Metadata, count: int) -> list[Peeked]:
        """Return up to ``count`` messages of a partition."""
        answers = await self._verb(row, wire.Verb.PEEK, {**place, "count": b"%d" % count})
        found = []
        for header, payload in zip(answers[::2], answers[1::2], strict=True):
            offset, time = wire.PEEKED.unpack(header)
            found.append(Peeked(row["topic"], row["partition"], offset, time, payload))
        return found

    async def move(self, row: Row, name: str, place: Metadata) -> int:
        """Set a name's offset in a partition, and return it."""
        metadata = {**place, wire.SUBSCRIBER_KEY: name.encode()}
        (answer,) = await self._verb(row, wire.Verb.MOVE, metadata)
        return int(json.loads(answer)["offset"])

    async def drop(self, row: Row) -> Dropped:
        """Delete the messages of a partition that no name needs."""
        last = json.loads((await self._verb(row, wire.Verb.DROP, {}))[-1])
        return Dropped(last["deleted"], last["kept"])

    async def forget(self, row: Row, name: str) -> None:
        """Subscribe and unsubscribe, so that each server applies its rules for names."""
        metadata = {
            **_route(row["partition"]),
            wire.SUBSCRIBER_KEY: name.encode(),
            wire.READER_KEY: wire.ReaderId(os.urandom(8).hex().encode(), 1).encode(),
            wire.AGE_KEY: b"",  # Without it, a name that has lost messages would be refused.
        }
        await self._subscribe_and_finish(row["topic"].encode(), metadata)

    async def _verb(self, row: Row, verb: wire.Verb, arguments: Metadata) -> list[bytes]:
        """Apply a verb to a partition, and return the broker's answers."""
        topic = row["topic"].encode()
        metadata = {**_route(row["partition"]), wire.VERB_KEY: verb.encode(), **arguments}
        with trio.move_on_after(_SILENCE_SECONDS) as silence:
            async with self._peer.open_stream(wire.LISTING, topic, metadata=metadata) as stream:
                answers: list[bytes] = []
                async for batch in stream.batches():
                    answers += map(bytes, batch)
                    silence.relative_deadline = _SILENCE_SECONDS
                return answers
        raise zt.DeadlineExceeded(f"no answer within {_SILENCE_SECONDS:g} s")

    async def _subscribe_and_finish(self, topic: bytes, metadata: Metadata) -> bytes:
        """Return a subscription's first message, and end it without acknowledging any other."""
        with trio.move_on_after(REQUEST_TIMEOUT_SECONDS):
            async with self._peer.open_stream("subscribe", topic, metadata=metadata) as stream:
                stream.finish()  # The broker then reads no backlog for it.
                header = await anext(stream)
                async for _ in stream.batches(hold=True):
                    pass
                return header
        raise zt.DeadlineExceeded(f"no answer within {REQUEST_TIMEOUT_SECONDS:g} s: try again")


def has_messages(partition: Row) -> bool:
    """Whether a partition keeps any message."""
    return bool(partition["begin"] < partition["end"])


def is_awaited(partition: Row) -> bool:
    """Whether a partition keeps its messages for a named subscriber."""
    return any(entry["state"] != "given_up" for entry in partition["subscribers"])


def _cause(error: zt.Error) -> str:
    if isinstance(error, zt.NoHandler):
        return "the broker is too old for this command: upgrade it"
    return str(error)


def _listed(numbers: Iterable[int]) -> str:
    ordered = sorted(numbers)
    shown = ", ".join(map(str, ordered[:_NUMBERS_MAX]))
    return f"{shown}, …" if len(ordered) > _NUMBERS_MAX else shown


def _route(partition: int) -> Metadata:
    return {"partition": b"%d" % partition}


async def _for_each(items: Iterable[Item], call: Callable[[Item], Awaitable[None]]) -> None:
    """Make several calls at a time, since thousands of round trips in a row would take minutes."""
    rest = iter(items)

    async def work() -> None:
        for item in rest:
            await call(item)

    async with serving.tasks() as tasks:
        for _ in range(_CALLS_MAX):
            tasks.start_soon(work)
