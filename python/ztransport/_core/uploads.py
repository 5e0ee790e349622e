"""Waits for the acknowledgements and the handler at the end of an upload's ``with`` block.

An *upload* is a stream that the program has opened and has only sent on. Nothing else would tell
the program that its messages were lost.

The block skips this if the program has checked the outcome, by a read or by a wait for all
acknowledgements:

- Without `finish`, any task's read or wait counts if it came during or after the last send. So the
  block of a two-way stream, such as a chat, ends at once.
- After `finish`, only the block's own task counts, because another may merely show progress. A
  block that has its acknowledgements still waits for the handler, unless it has read.
- After a single message, another task's read counts once that task has got the reply and ended, as
  with `asyncio.wait_for`. The block never waits for the handler of a response that it has begun to
  read.
- An error that another task got while the block awaited it, as with `asyncio.gather`, is not raised
  again.

If the wait for the acknowledgements times out, or the block is cancelled, the handler continues as
for a dropped stream. A gRPC server acknowledges all messages by ending the call.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from ztransport._backends import base
from ztransport._core import progress
from ztransport._errors import DeadlineExceeded, Error

if TYPE_CHECKING:
    from collections.abc import Container

    from ztransport._ztransport import StreamCore

STALL_SECONDS: Final = 5.0
"""How long the end of an upload's block waits while the upload makes no progress, and how long
it waits for the handler before it logs that.
"""

_UNFINISHED: Final = (
    "the block of the stream {!r} has ended with {} of {} messages unacknowledged, so it is "
    "reset: call finish() at the end of an upload, or reset() to give it up"
)
_STALLED: Final = (
    "the stream {!r} has {} of {} messages unacknowledged after {:g} s without progress, and its "
    "handler goes on: to wait longer, call acknowledged(stream.sent_count) in the block"
)


async def confirm(stream: StreamCore, informed_tasks: Container[object]) -> None:
    """Wait until an upload is acknowledged and its handler has ended, and raise its failure.

    It also raises if the acknowledgements stall, or `finish` is missing. The wait for the handler
    has no limit, because a commit that fails late would otherwise look like a success.
    """
    if not stream._is_finished:
        stream._check_open()
        raise Error(_UNFINISHED.format(*_unacknowledged(stream)), "unknown")
    if base.running().current_task() in informed_tasks or _has_seen_outcome(stream):
        return
    await _wait_acknowledged(stream)
    await _wait_for_handler(stream)
    if stream._awaits_handler and stream._is_broken_off:
        stream._check_open()


async def _wait_for_handler(stream: StreamCore) -> None:
    waiter = stream._settled()
    if waiter is None or await base.running().wait_bounded(waiter, STALL_SECONDS, shield=False):
        return
    if (streams := stream._dropped_streams) is not None:
        streams.log.upload_awaited(stream.subject, STALL_SECONDS)
    if (waiter := stream._settled()) is not None:
        await waiter


async def _wait_acknowledged(stream: StreamCore) -> None:
    driver, watch = base.running(), progress.Watch(stream, STALL_SECONDS)
    while (count := stream.acknowledged_count) < stream.sent_count:
        waiter = stream._acknowledged(count + 1)
        if waiter is None:
            continue
        if not await driver.wait_bounded(waiter, watch.pause(), shield=False) and not watch.pause():
            text = _STALLED.format(*_unacknowledged(stream), STALL_SECONDS)
            raise DeadlineExceeded(text, "unknown")


def _has_seen_outcome(stream: StreamCore) -> bool:
    """Whether the program has read a finished stream's outcome, or has stopped waiting for it.

    The block's own task knows what it has read. Another task may only be showing progress, so its
    reads count only if it has ended with the reply to a single message, as in `asyncio.wait_for`.
    """
    driver, reader, waiter = base.running(), stream._reading_task, stream._waiting_task
    task = driver.current_task()
    has_given_up = task is waiter and stream.acknowledged_count < stream.sent_count
    if task is not None and (task is reader or has_given_up):
        return True
    is_query = stream.sent_count == 1 and stream._has_read_reply
    return is_query and (reader is None or driver.has_ended(reader))


def _unacknowledged(stream: StreamCore) -> tuple[str, int, int]:
    return stream.subject, stream.sent_count - stream.acknowledged_count, stream.sent_count
