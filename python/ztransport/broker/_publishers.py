"""Handles the subject ``publish``: confirms each message once it is stored."""

import trio

import ztransport as zt
from ztransport._broker import wire
from ztransport._broker.layouts import Layouts
from ztransport.broker._delivery import stopping
from ztransport.broker._misrouting import Misrouting
from ztransport.topics import partition_of
from ztransport.topics._log.log import Log
from ztransport.topics._table import Table


class Publishers:
    """Accepts messages as requests and on streams."""

    def __init__(self, table: Table, layouts: Layouts, misrouting: Misrouting) -> None:
        self._table = table
        self._layouts = layouts
        self._misrouting = misrouting
        self._topics = table.topics
        self._budget = table.budget
        self._commits = table.commits
        self._partitions = table.rules.partitions
        self._is_durable = table.store.is_durable
        self._partitions_check = layouts.partitions_check
        self._streams: set[trio.CancelScope] = set()
        self._is_stopped = False

    def stop(self) -> None:
        self._is_stopped = True
        for stream in self._streams:
            stream.cancel()

    def handle_request(self, message: zt.Message) -> bytes | None:
        """Accept one message. Its reply is its offset."""
        if self._is_stopped:
            raise stopping()
        metadata = message.metadata
        payload = message.payload
        name = metadata.get("topic", b"")
        # `check` has these conditions too, but its call would cost a direct publish about 6 %.
        if self._partitions_check.refused or wire.GATEWAY_KEY in metadata:
            self._partitions_check.check(message.peer, metadata)
        if self._misrouting.readers and message.peer not in self._layouts.unanimous:
            self._misrouting.check_publish(name, metadata)
        is_routed = self._partitions > 1 or "partition" in metadata
        number = partition_of(metadata, self._partitions) if is_routed else 0
        try:
            log = self._topics[name].logs[number]
        except KeyError:
            log = self._table.log(name, number)
        if not self._budget.append(log, (payload,), len(payload)):
            raise self._budget.refusal(log)
        offset = log.messages.next - 1
        if not self._is_durable:
            return wire.OFFSET.pack(offset)
        try:
            reply = message.defer()
        except zt.NotSupported:  # A one-way message has no reply.
            return None
        self._commits.next.replies.append((reply, offset))
        return None

    async def handle_stream(self, stream: zt.Stream) -> None:
        """Accept a stream's messages, and acknowledge exactly those that are stored."""
        if self._is_stopped:
            raise stopping()
        self._partitions_check.check_stream(stream)
        self._misrouting.check_publish(bytes(stream.payload), stream.metadata)
        number = partition_of(stream.metadata, self._partitions)
        with self._table.using(bytes(stream.payload), number) as log, trio.CancelScope() as scope:
            self._streams.add(scope)
            try:
                await self._append(stream, log)
            finally:
                self._streams.remove(scope)
        if scope.cancelled_caught:
            raise stopping()

    async def _append(self, stream: zt.Stream, log: Log) -> None:
        stored = 0
        is_direct = wire.GATEWAY_KEY not in stream.metadata
        async for batch in stream.batches(hold=True):
            if self._is_stopped:  # The cancellation misses a task that a batch has already woken.
                raise stopping()
            if self._misrouting.readers and (is_direct or not self._layouts.unanimous):
                self._misrouting.check_publish(log.topic, stream.metadata)
            taken = self._budget.append(log, batch, sum(map(len, batch)))
            if self._is_durable and taken:
                with trio.CancelScope(shield=True):
                    if error := await self._commits.next.wait():
                        raise error
            stored += taken
            stream.acknowledge(stored)
            if taken < len(batch):
                raise self._budget.refusal(log)
