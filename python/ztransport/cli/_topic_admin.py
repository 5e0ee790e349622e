"""The calls with which `ztransport topics` lists and changes topics, also through a gateway."""

from __future__ import annotations

import json
import os
from collections.abc import Awaitable, Callable, Iterable
from fnmatch import fnmatchcase
from typing import Any, Final, TypeAlias, TypeVar

import trio

import ztransport as zt
from ztransport import serving
from ztransport._broker import wire
from ztransport.config import REQUEST_TIMEOUT_SECONDS

Row: TypeAlias = dict[str, Any]
"""A partition or a subscriber, as a broker's listing describes it."""

Item = TypeVar("Item")

_CALLS_MAX: Final = 32
"""The maximum number of calls in flight."""


class Admin:
    """The brokers behind one address, and the partitions of the selected topics."""

    def __init__(self, node_id: str, peer: zt.Peer) -> None:
        self.partitions: list[Row] = []
        self._node_id, self._peer = node_id, peer
        self._routes: dict[bytes, int] = {}
        """For each broker's epoch, a partition's number that leads to that broker."""

    async def find_brokers(self) -> list[str]:
        """Find a route to each broker. If only some answer, return a text that says so."""
        errors: dict[int, zt.Error] = {}

        async def probe(number: int) -> None:
            try:
                epoch = await self._peer.request("epoch", b"", metadata=_route(number))
                self._routes[epoch] = number
            except zt.Error as error:
                errors[number] = error

        header = await self._subscribe_and_finish(b"", wire.PARTITIONS_QUERY)
        (count,) = wire.PARTITIONS.unpack(header)
        await _for_each(range(count), probe)
        if not errors:
            return []
        first = min(errors)
        if not self._routes:
            raise errors[first]
        return [f"the list lacks {len(errors)} of {count} partitions: {errors[first]}"]

    async def select(self, topic: str) -> None:
        """Select the topic with this name, or else those that match it as a pattern, or all."""
        self.partitions = await self._list(os.fsencode(topic))
        if topic and not self.partitions:
            every = await self._list(b"")
            self.partitions = [row for row in every if fnmatchcase(row["topic"], topic)]

    async def _refresh(self) -> None:
        topics = {row["topic"] for row in self.partitions}
        rows = await self._list(min(topics).encode() if len(topics) == 1 else b"")
        self.partitions = [row for row in rows if row["topic"] in topics]

    async def _list(self, topic: bytes) -> list[Row]:
        rows: list[Row] = []
        for number in self._routes.values():
            metadata = _route(number)
            while True:
                page = json.loads(await self._peer.request(wire.LISTING, topic, metadata=metadata))
                rows += [{**row, "epoch": page["epoch"]} for row in page["partitions"]]
                if page["next"] is None:
                    break
                metadata[wire.AFTER_KEY] = page["next"].encode()
        return rows

    def entries_of(self, name: str) -> list[tuple[Row, Row]]:
        """Return each selected partition that has this subscriber, with the subscriber's entry."""
        return [
            (row, entry)
            for row in self.partitions
            for entry in row["subscribers"]
            if entry["name"] == name
        ]

    async def forget(self, name: str) -> int:
        """Unsubscribe a name wherever it is not connected. Return the number of partitions."""
        absent = [row for row, entry in self.entries_of(name) if entry["state"] != "connected"]
        await _for_each(absent, lambda row: self._unsubscribe(row, name, {}))
        await self._refresh()
        return len(absent)

    async def drop_unread(self) -> int:
        """Acknowledge the messages that wait for a first subscriber, and return their number."""

        async def skip_to_end(row: Row) -> None:
            position = wire.POSITION.pack(row["end"], bytes.fromhex(row["epoch"]))
            # The node id alone may be a real subscriber's name, whose offset must not move.
            name = f"{self._node_id}{wire.SEPARATOR}drop-unread"
            await self._unsubscribe(row, name, {wire.POSITION_KEY: position})

        unread = [row for row in self.partitions if row["unread"] and not is_awaited(row)]
        await _for_each(unread, skip_to_end)
        await self._refresh()
        return sum(row["unread"] for row in unread)

    async def _unsubscribe(self, row: Row, name: str, more: dict[str, bytes]) -> None:
        """Subscribe and unsubscribe, so that each server applies its rules for names."""
        metadata = {
            **_route(row["partition"]),
            wire.SUBSCRIBER_KEY: name.encode(),
            wire.READER_KEY: wire.ReaderId(os.urandom(8).hex().encode(), 1).encode(),
            wire.AGE_KEY: b"",  # Without it, a name that has lost messages would be refused.
            **more,
        }
        await self._subscribe_and_finish(row["topic"].encode(), metadata)

    async def _subscribe_and_finish(self, topic: bytes, metadata: dict[str, bytes]) -> bytes:
        """Return a subscription's first message, and end it without acknowledging any other."""
        with trio.move_on_after(REQUEST_TIMEOUT_SECONDS):
            async with self._peer.open_stream("subscribe", topic, metadata=metadata) as stream:
                header = await anext(stream)
                stream.finish()
                async for _ in stream.batches(hold=True):
                    pass
                return header
        raise zt.DeadlineExceeded(f"no answer within {REQUEST_TIMEOUT_SECONDS:g} s: try again")


def is_awaited(partition: Row) -> bool:
    """Whether a partition keeps its messages for a named subscriber."""
    return any(entry["state"] != "given_up" for entry in partition["subscribers"])


def _route(partition: int) -> dict[str, bytes]:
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
