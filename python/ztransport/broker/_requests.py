"""Reads from a ``subscribe`` stream's metadata what its subscriber asks for."""

from collections.abc import Mapping
from typing import Final

import ztransport as zt
from ztransport._broker import refusals, wire
from ztransport.topics._log.log import Log
from ztransport.topics._log.stamps import BLANK
from ztransport.topics._subscribing import Request
from ztransport.topics._table import Table

_WHOLE: Final = {b"1": True, b"0": False}


def request_of(
    metadata: Mapping[str, bytes], epoch: bytes, table: Table, log: Log, name: str
) -> Request:
    """Raises `Rejected` for an invalid position or start, and `Overloaded` if it is too early."""
    key = None if wire.VIEW_KEY in metadata else name
    is_whole = _WHOLE.get(metadata.get(wire.WHOLE_KEY, b""))
    position = _position(metadata, epoch, log, key, is_restored=log.created_at < table.epoch_since)
    start = None
    if wire.START_KEY in metadata:
        start = table.clock.from_system(wire.time_of(metadata[wire.START_KEY]))
        is_new = key is not None and position is None and key not in log.subscribers.names
        if is_new and wire.UNSETTLED_KEY in metadata:  # The first broker may know the name.
            raise zt.Overloaded(refusals.BROKER_SILENT).passed_on()
    return Request(key, position, start, is_whole)


def _position(
    metadata: Mapping[str, bytes], epoch: bytes, log: Log, key: str | None, *, is_restored: bool
) -> int | None:
    """Return the offset that a stream's position stands for in this partition."""
    value = metadata.get(wire.POSITION_KEY, b"")
    if len(value) != wire.POSITION.size:
        return None  # Such a value only asks for the epoch.
    stamped, its_epoch = wire.POSITION.unpack(value)
    offset: int = stamped & wire.OFFSET_MAX
    if its_epoch == epoch:
        log.check_position(key, offset, _stamp(metadata, stamped >> wire.OFFSET_BITS))
        return offset
    is_blank = not any(value)  # A client's position in a partition that has just been added.
    name = log.subscribers.subscribed(key)
    # A backup's offsets mean what they meant before. Those of an unrelated store mean nothing here.
    if is_restored and name is not None and not is_blank:
        return min(offset, name.offset)
    wants_all = key is not None or is_blank or wire.RAISES in metadata.get(wire.GAPS_KEY, b"")
    return log.messages.begin if wants_all else None


def _stamp(metadata: Mapping[str, bytes], embedded: int) -> int | None:
    """Return a position's stamp, which a plain stream may leave in the position."""
    if embedded and wire.READER_KEY in metadata and wire.STAMP_KEY not in metadata:
        # Such a client takes the stamp for a part of the offset, and would skip every message.
        raise wire.bad_request(
            "the position is from a later release than this client: upgrade the client, or"
            " subscribe once without the position"
        )
    text = metadata.get(wire.STAMP_KEY, b"")[:9]
    stamp = embedded or (int(text) if text.isdigit() else 0)
    return stamp if stamp > BLANK else None
