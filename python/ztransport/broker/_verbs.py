"""Handles the streams of the subject ``topics``, with which an operator changes a partition.

They are streams, because every gateway checks the subscriber's name of a stream.
"""

import json
from collections.abc import Mapping

import trio

import ztransport as zt
from ztransport._broker import wire
from ztransport._broker.delegation import Delegation
from ztransport._broker.wire import Verb
from ztransport.broker import _register
from ztransport.broker._backlogs import Backlogs
from ztransport.topics import partition_of
from ztransport.topics._commits import FAILED
from ztransport.topics._log.log import Log
from ztransport.topics._stores.protocol import StorageError
from ztransport.topics._table import Table


class Verbs:
    """Each verb answers only once its change is stored, and is safe to repeat."""

    def __init__(self, table: Table, delegation: Delegation, backlogs: Backlogs) -> None:
        self._table = table
        self._delegation = delegation
        self._backlogs = backlogs
        self._dropping = trio.Lock()

    async def handle_stream(self, stream: zt.Stream) -> None:
        try:
            verb = Verb(stream.metadata.get(wire.VERB_KEY, b"").decode())
        except ValueError:
            raise wire.bad_request(f"the verb must be one of {', '.join(Verb)}") from None
        try:
            if verb in (Verb.REGISTER, Verb.INTRODUCE):
                await self._copy(stream, verb)
            else:
                await self._apply(stream, verb)
        except StorageError:
            raise zt.ConnectionLost(FAILED).passed_on() from None

    async def _copy(self, stream: zt.Stream, verb: Verb) -> None:
        # A gateway removes that key from what it forwards, so its clients cannot use its rights.
        if wire.GATEWAY_KEY not in stream.metadata or not self._delegation.is_gateway(stream.peer):
            raise zt.NotAuthorized(
                f"only a gateway may copy names, and {stream.peer.node_id!r} is none: if it is,"
                " list it in the setting gateways (--gateway) of each broker"
            ).passed_on()
        if verb is Verb.REGISTER:
            await _register.send(self._table, stream)
        else:
            await _register.receive(self._table, stream)

    async def _apply(self, stream: zt.Stream, verb: Verb) -> None:
        table = self._table
        number = partition_of(stream.metadata, table.rules.partitions)
        await self._backlogs.wait_turn()
        table.commits.settle()
        with table.visiting(bytes(stream.payload)) as topic:
            log = topic.logs.get(number) if topic else None
            if verb is Verb.MOVE:
                answer = {"offset": self._move(stream, log)}
            elif verb is Verb.DROP:
                answer = await self._drop(stream, log)
            else:
                if log is not None:
                    await self._peek(stream, log)
                return
        if verb is Verb.DROP and topic is not None:
            table.remove_if_unused(topic)
        await self._commit()
        await stream.send(json.dumps(answer).encode())

    async def _commit(self) -> None:
        if error := await self._table.commits.flush():
            raise error

    def _offset(self, log: Log, metadata: Mapping[str, bytes]) -> int:
        """Return the offset of the place that the metadata names."""
        messages = log.messages
        if "offset" not in metadata:
            moment = wire.time_of(metadata.get("time", wire.EARLIEST))
            return self._table.history.offset_at(log, self._table.clock.from_system(moment))
        offset = _number(metadata, "offset")
        if not messages.begin <= offset <= messages.end:
            raise wire.bad_request(
                f"{log.label} has no offset {offset}: give one from {messages.begin}, its oldest"
                f" message, to {messages.end}, its end"
            )
        return offset

    async def _peek(self, stream: zt.Stream, log: Log) -> None:
        table = self._table
        count = _number(stream.metadata, "count")
        offset = self._offset(log, stream.metadata)
        while count and (offset := log.messages.first_intact(offset)) < log.messages.end:
            payloads = (await self._backlogs.read(log, offset))[:count]
            if not (payloads and log.messages.is_readable(offset)):
                continue  # They are damaged, or have just been deleted.
            heads = iter(table.history.heads(log, offset, len(payloads)))
            head = next(heads)
            for payload in payloads:
                if offset >= head.end:
                    head = next(heads)
                await stream.send(wire.PEEKED.pack(offset, table.clock.to_system(head.time)))
                await stream.send(payload)
                offset += 1
            count -= len(payloads)

    def _move(self, stream: zt.Stream, log: Log | None) -> int:
        key = self._delegation.name_of(stream)
        name = None if log is None else log.subscribers.subscribed(key)
        if log is None or name is None:
            raise wire.bad_request(f"the partition has no subscriber {key!r}: use a listed name")
        if name.is_connected(self._table.clock.now()):
            raise wire.bad_request(f"{key!r} is connected to {log.label}: stop it first")
        log.subscribers.move(name, self._offset(log, stream.metadata))
        self._table.commits.include(log)
        return name.offset

    async def _drop(self, stream: zt.Stream, log: Log | None) -> dict[str, int]:
        """Delete what no name needs. That takes nothing from a name, so it needs no right."""
        if log is None:
            return {"deleted": 0, "kept": 0}
        messages = log.messages
        begin = messages.begin
        end = messages.end
        while True:
            # One step at a time in all partitions, so that each commit stays short.
            async with self._dropping:
                is_done = self._table.budget.drop_some(log, end)
                await self._commit()
            answer = {"deleted": messages.begin - begin, "kept": messages.end - messages.begin}
            if is_done:
                return answer
            await stream.send(json.dumps(answer).encode())


def _number(metadata: Mapping[str, bytes], key: str) -> int:
    text = metadata.get(key, b"")
    if not (text.isdigit() and len(text) < 20):
        raise wire.bad_request(f"the metadata {key} must be a whole number")
    return int(text)
