"""Trio without a transport: the cost of suspending and waking one task per call.

This is the upper bound for any transport that gives each call its own wait under Trio. Tasks
suspend as they do in a call, and another task wakes them all at once, as the engine does.
"""

from __future__ import annotations

import threading
from collections.abc import Callable

import outcome
import trio
from trio.lowlevel import (
    Abort,
    Task,
    checkpoint,
    current_task,
    reschedule,
    wait_task_rescheduled,
)

from comparisons.contenders.protocol import CALLS, WORKS, Config, Sample, measure_calls
from comparisons.windows import Phase, repeat


class TrioAlone:
    """A stand-in for a transport that only suspends and wakes tasks, in the client's process."""

    def serve(self, config: Config, ready: Callable[[int], None]) -> None:
        """Idle in place of a server, since the client sends nothing."""
        ready(config.port)
        threading.Event().wait()

    def drive(self, config: Config) -> Sample:
        """Run the suspending tasks, and return the last measurement."""
        return trio.run(_drive, config)


async def _drive(config: Config) -> Sample:
    async def run(phase: Phase) -> None:
        asleep: list[Task] = []
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_wake, asleep, nursery)
            for _ in range(WORKS[CALLS].callers):
                nursery.start_soon(repeat, lambda: _call(asleep), phase)

    return await measure_calls(config, run)


async def _call(asleep: list[Task]) -> bytes:
    asleep.append(current_task())
    reply: bytes = await wait_task_rescheduled(lambda _: Abort.SUCCEEDED)
    return reply


async def _wake(asleep: list[Task], nursery: trio.Nursery) -> None:
    """Wake all suspended tasks in each loop iteration, until no caller is left."""
    while len(nursery.child_tasks) > 1:
        await checkpoint()
        for task in asleep:
            reschedule(task, outcome.Value(b""))
        asleep.clear()


CONTENDER = TrioAlone()
