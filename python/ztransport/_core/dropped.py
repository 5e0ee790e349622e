"""Ends the streams that a program has dropped while they were open.

A stream that has sent messages and finished stays open until its handler ends, and discards what
that sends. It is reset earlier if its window is full and it makes no progress for 30 s. If it has
sent one message and read a part of the response, it is reset after another 256 KiB or 1,024
messages, or when its slot is needed (`stream_slots.py`). Unacknowledged messages are logged.
"""

from __future__ import annotations

import functools
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from ztransport._backends import base
from ztransport._core import progress
from ztransport._core.stream import NO_PAYLOAD, Stream
from ztransport._core.stream_slots import StreamSlots
from ztransport._errors import Error

if TYPE_CHECKING:
    from ztransport._ztransport import PeerHandle
    from ztransport.config import Limits

DISCARD_SECONDS: Final = 1.0
"""How often the messages of a handler that acknowledges nothing are discarded."""

STALL_SECONDS: Final = 30.0
"""How long a handler may stay blocked by a full window, while the upload makes no progress, before
its dropped stream is reset.
"""

_FIRST_WINDOW_BYTES: Final = 256 << 10
"""An abandoned download is reset after this much, which any unread stream may hold anyway."""

_MESSAGE_OVERHEAD_BYTES: Final = 256


class DroppedStreams:
    """Closes a node's dropped streams: a finished upload only when its handler has ended."""

    def __init__(self, loop: base.Loop, limits: Limits) -> None:
        self._loop, self._limits = loop, limits
        self.log = loop.log
        self.slots = StreamSlots(loop)
        self._discarded: dict[PeerHandle, dict[Stream, int]] = {}
        """The uploads that are kept, with the number of messages that each has discarded."""

    def close(self, stream: Stream) -> None:
        """Take over a stream that the program no longer refers to."""
        is_finished = stream._retain()
        # The opening payload of a gRPC call counts as a message, but makes no upload.
        opening = int(stream.peer._is_grpc_server and stream.payload is not NO_PAYLOAD)
        if is_finished is None or stream.sent_count <= opening:
            stream._release()
        elif is_finished:
            self.slots.add(stream)
            self._loop.begin(functools.partial(self._keep, stream))
        else:
            self._release(stream, "call finish() before you drop an upload")

    def _release(self, stream: Stream, why: str) -> None:
        if (count := stream.sent_count - stream.acknowledged_count) > 0:
            self.log.stream_cut(stream.subject, count, why)
        stream._release()

    async def _keep(self, stream: Stream) -> None:
        why = "the node has closed: wait for acknowledged(), or raise drain_timeout"
        counts = self._discarded.setdefault(peer := stream.peer, {})
        counts[stream] = 0
        try:
            await self._wait_for_handler(stream, counts)
            why = "its handler has filled the window: read the stream to its end, or close it"
        except Error as error:
            why = str(error)
        finally:
            del counts[stream]
            if not counts:
                del self._discarded[peer]
            if self.slots.remove(stream):
                self._release(stream, why)

    async def _wait_for_handler(self, stream: Stream, counts: dict[Stream, int]) -> None:
        """Discard a handler's messages until it has ended, or stays blocked by a full window.

        Discarding returns credit for bytes, so receipts do not block an upload. It stops after one
        window without an acknowledgement, because the handler may send forever. Credit for the
        number of messages cannot be returned at all, because that would acknowledge them.
        """
        driver, size, size_max = base.running(), 0, self._limits.connection_bytes_max // 4
        watch = progress.Watch(stream, STALL_SECONDS)
        while not stream.is_peer_finished or stream.acknowledged_count < stream.sent_count:
            if size < size_max and (sizes := _discard(stream)):
                counts[stream] += len(sizes)
                size += sum(sizes)
                watch.restart()
                if _is_abandoned_download(stream, counts[stream], size):
                    return
            elif (
                size >= size_max or self._has_used_its_share(counts[stream], counts)
            ) and not watch.pause():
                return
            self.slots.yield_to_requests(stream)
            waiter = stream._acknowledged(stream.acknowledged_count + 1)
            if waiter is None or await driver.wait_bounded(waiter, DISCARD_SECONDS, shield=False):
                size = 0
                watch.restart()

    def _has_used_its_share(self, count: int, counts: dict[Stream, int]) -> bool:
        """Whether ``count`` messages may block a handler, among the ``counts`` of its peer."""
        # The sender divides the connection's budget, and may grant little more than a sixteenth.
        total_max = self._limits.connection_bytes_max // 16 // _MESSAGE_OVERHEAD_BYTES
        is_among_largest = count * len(counts) >= total_max and sum(counts.values()) >= total_max
        return is_among_largest or count >= self._limits.stream_window_count


def _is_abandoned_download(stream: Stream, count: int, size: int) -> bool:
    """Whether the program has read only the start of a long response to its single message.

    The rest, of which ``count`` messages of ``size`` bytes were discarded, would use up credit that
    the connection's other streams need.
    """
    is_long = size + count * _MESSAGE_OVERHEAD_BYTES >= _FIRST_WINDOW_BYTES
    return stream.sent_count == 1 and is_long and stream._taken_count > count


def _discard(stream: Stream) -> list[int]:
    """Drop the messages that have arrived without acknowledging them, and return their sizes."""
    with suppress(StopAsyncIteration):
        return [len(message) for message in stream._batch(hold=True) or ()]
    return []
