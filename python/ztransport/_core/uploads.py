"""Keeps a block that has only sent on a stream from ending as if its messages were kept."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from ztransport._backends import base
from ztransport._errors import DeadlineExceeded, Error

if TYPE_CHECKING:
    from ztransport._ztransport import StreamCore

STALL_SECONDS: Final = 5.0
"""How long the end of an upload's block waits for each further acknowledgement."""

_UNFINISHED: Final = (
    "the block of the stream {!r} has ended with {} of {} messages unacknowledged, so it is "
    "reset: call finish() at the end of an upload, or reset() to give it up"
)
_STALLED: Final = (
    "the stream {!r} has {} of {} messages unacknowledged after {:g} s without progress, and its "
    "handler goes on: to wait longer, call acknowledged(stream.sent_count) in the block"
)


async def confirm(stream: StreamCore) -> None:
    """Wait until all messages of a finished upload are acknowledged. Any other upload raises."""
    if not stream._is_finished:
        stream._check_open()
        raise Error(_UNFINISHED.format(*_unacknowledged(stream)), "unknown")
    while (count := stream.acknowledged_count) < stream.sent_count:
        waiter = stream._acknowledged(count + 1)
        if waiter is not None and not await base.running().wait_bounded(
            waiter, STALL_SECONDS, shield=False
        ):
            text = _STALLED.format(*_unacknowledged(stream), STALL_SECONDS)
            raise DeadlineExceeded(text, "unknown")


def _unacknowledged(stream: StreamCore) -> tuple[str, int, int]:
    return stream.subject, stream.sent_count - stream.acknowledged_count, stream.sent_count
