"""Ends the streams that a program has dropped while they were open."""

from __future__ import annotations

import functools
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from ztransport._backends import base as _loop
from ztransport._core.stream import NO_PAYLOAD, Stream
from ztransport._errors import Error

if TYPE_CHECKING:
    from ztransport.config import Limits

DISCARD_SECONDS: Final = 1.0
"""How often the messages of a handler that acknowledges nothing are discarded."""

STALL_SECONDS: Final = 30.0
"""How long a handler may stay blocked by a full window before its dropped stream is reset."""


def close_dropped(loop: _loop.Loop, limits: Limits, stream: Stream) -> None:
    """Close a dropped stream: a finished upload when its handler has ended, and any other now."""
    is_finished = stream._retain()
    # The opening payload of a gRPC call counts as a message, but makes no upload.
    opening = int(stream.peer._is_grpc_server and stream.payload is not NO_PAYLOAD)
    if is_finished is None or stream.sent_count <= opening:
        stream._release()
    elif is_finished:
        loop.begin(functools.partial(_complete, loop, limits, stream))
    else:
        _release(loop, stream, "call finish() before you drop an upload")


def _release(loop: _loop.Loop, stream: Stream, why: str) -> None:
    if (count := stream.sent_count - stream.acknowledged_count) > 0:
        loop.log.stream_cut(stream.subject, count, why)
    stream._release()


async def _complete(loop: _loop.Loop, limits: Limits, stream: Stream) -> None:
    why = "the node has closed: wait for acknowledged(), or raise drain_timeout"
    try:
        await _wait_for_handler(stream, limits)
        why = "its handler has filled the window: keep the stream, and read it to its end"
    except Error as error:
        why = str(error)
    finally:
        _release(loop, stream, why)


async def _wait_for_handler(stream: Stream, limits: Limits) -> None:
    """Discard a handler's messages until it has ended, or stays blocked by a full window.

    Discarding returns credit for bytes, so receipts do not block an upload. It stops after one
    window without an acknowledgement, because the handler may send forever. Credit for the number
    of messages cannot be returned at all, because that would acknowledge them.
    """
    bytes_max = limits.connection_bytes_max // 4
    # A message counts 256 bytes, and a stream's share of the budget may be only a sixteenth.
    count_max = min(limits.stream_window_count, limits.connection_bytes_max // 16 // 256)
    driver, count, size = _loop.running(), 0, 0
    active_at = driver.now()
    while not stream.is_peer_finished or stream.acknowledged_count < stream.sent_count:
        if size < bytes_max and (sizes := _discard(stream)):
            count, size, active_at = count + len(sizes), size + sum(sizes), driver.now()
        elif (size >= bytes_max or count >= count_max) and driver.now() > active_at + STALL_SECONDS:
            return
        waiter = stream._acknowledged(stream.acknowledged_count + 1)
        if waiter is None or await driver.wait_bounded(waiter, DISCARD_SECONDS, shield=False):
            size, active_at = 0, driver.now()


def _discard(stream: Stream) -> list[int]:
    """Drop the messages that have arrived without acknowledging them, and return their sizes."""
    with suppress(StopAsyncIteration):
        return [len(message) for message in stream._batch(hold=True) or ()]
    return []
