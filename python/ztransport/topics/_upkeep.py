"""What a table needs once a second: timers, expiry, and the storing of offsets."""

import math
from typing import Final

import trio

from ztransport.topics._budget import CUT_BYTES
from ztransport.topics._log.log import Log, Phase
from ztransport.topics._records import ClosedTopic
from ztransport.topics._table import Table

_WORK_SECONDS: Final = 0.2  # The offsets must not wait for a long deletion.
_SLICE_SECONDS: Final = 0.005  # After reads of this long, the loop serves others.
_UNUSED_SECONDS: Final = 60
_SWEPT_TOPICS: Final = 1_024
_VISITS_PER_COMMIT: Final = 32


class Upkeep:
    """Call `run` once a second."""

    def __init__(self, table: Table) -> None:
        self._table = table
        self._seconds = 0
        self._swept = b""
        """The last closed topic that the sweep has seen."""

    async def run(self) -> None:
        table = self._table
        self._seconds += 1
        if table.timers.grace < math.inf:
            for log in table.logs.values():
                table.timers.end_grace(log)
        with trio.move_on_after(_WORK_SECONDS):
            await expire(table)
        with trio.move_on_after(_WORK_SECONDS):
            await self._sweep()
        if not self._seconds % _UNUSED_SECONDS:
            for topic in [*table.topics.values()]:
                # A live topic is often empty, and the positions of its views need its offsets.
                if not table.rules.is_live(topic.text):
                    table.remove_if_unused(topic)
        table.closed.release_stored(table.commits.stored_serial)
        table.budget.review(table.closed.size)
        table.commits.save_all(table.logs.values())
        if table.store.plan_tidying():
            table.commits.request()

    async def _sweep(self) -> None:
        """Apply the grace and the live patterns to the next closed topics, in an endless round."""
        table = self._table
        if not (table.closed.count and (table.rules.live or table.timers.grace < math.inf)):
            return
        page = table.store.closed_topics(self._swept, _SWEPT_TOPICS)
        visits = 0
        for closed in page:
            self._swept = closed.name
            if self._is_due(closed):
                with table.visiting(closed.name) as topic:
                    for log in topic.logs.values() if topic else ():
                        table.timers.end_grace(log)
                visits += 1
                if not visits % _VISITS_PER_COMMIT:
                    await _commit(table)
        if len(page) < _SWEPT_TOPICS:
            self._swept = b""

    def _is_due(self, closed: ClosedTopic) -> bool:
        table = self._table
        if closed.totals.messages and table.rules.is_live(closed.name.decode()):
            return True
        absent_since = max(closed.active_at, table.started_at)
        is_over = absent_since + table.timers.grace <= table.clock.now()
        return is_over and closed.totals.holders > 0 and closed.name not in table.rules.declared


async def expire(table: Table) -> None:
    """Delete the messages that nobody needs, and that are older than ``retention``."""
    before = table.clock.now() - table.rules.retention
    freed = 0
    pause_at = table.history.seconds + _SLICE_SECONDS
    for log in [log for log in table.logs.values() if _may_expire(log, before)]:
        if table.history.seconds > pause_at:
            await trio.lowlevel.checkpoint()
            pause_at = table.history.seconds + _SLICE_SECONDS
        while log.phase is Phase.OPEN and (size := table.budget.cut(log, before)):
            freed += size
            if freed >= CUT_BYTES:
                freed = 0
                await _commit(table)
    if freed:
        table.commits.request()


def _may_expire(log: Log, before: float) -> bool:
    messages = log.messages
    if messages.begin == messages.end or messages.oldest_time > before:
        return False
    return messages.begin < log.subscribers.first_unread()


async def _commit(table: Table) -> None:
    table.commits.request()
    await table.commits.flush()
    await trio.lowlevel.checkpoint()
