"""Sets up and tests *lone steps*: while only one Trio task can run, the extension runs its step.

That saves an iteration of Trio's loop for each message that wakes a caller, an async handler or the
reader of a stream. The extension handles only a step that ends in a sleep or at a checkpoint. A
task's end, a cancellation, Ctrl-C and a new instrument are handed over to Trio's loop.
"""

from __future__ import annotations

from collections import deque
from contextlib import closing
from functools import partial
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

from trio.lowlevel import cancel_shielded_checkpoint, current_task

from ztransport._backends import trio_internals
from ztransport._backends.trio_internals import attempt
from ztransport._ztransport import TrioSteps

if TYPE_CHECKING:
    from collections.abc import Callable


def checkpoint_counts() -> Any:
    """Return the current task's counters that `trio.testing.assert_checkpoints` reads."""
    return attempt(lambda: [current_task()._schedule_points, current_task()._cancel_points])


def validated(context: Any, counts: Any) -> TrioSteps | None:
    """Return the extension's means to run lone steps, if they pass their self-test.

    The current task must have passed exactly one checkpoint since it read ``counts``.
    """

    def self_test() -> TrioSteps | None:
        runner, sleep = context.runner, trio_internals.trap()
        instruments = trio_internals.instruments()
        if sleep is None or instruments is None:
            return None
        with closing(cancel_shielded_checkpoint()) as pause:  # noqa: ASYNC105
            make = partial(TrioSteps, sleep=sleep, checkpoint=pause.send(None), hand_over=hand_over)
        # `hand_over` must be able to replace these.
        runner.deadlines, runner.instruments = runner.deadlines, runner.instruments
        works = (
            checkpoint_counts() == [count + 1 for count in counts]
            and isinstance(runner.ki_pending, bool)
            and _suspends_a_stand_in(make, sleep)
        )
        return make(context, instruments=instruments) if works else None

    found: TrioSteps | None = attempt(self_test)
    return found


def _suspends_a_stand_in(make: Callable[..., TrioSteps], sleep: Callable[[Any], object]) -> bool:
    """Whether a step runs what Trio's ``reschedule`` has queued, with only a real task's fields."""
    real: Any = current_task()
    runner = SimpleNamespace(runq=deque(), is_guest=False, instruments={}, ki_pending=False)
    task = SimpleNamespace(
        coro=SimpleNamespace(send=sleep),
        context=real.context.copy(),
        _runner=runner,
        _cancel_status=SimpleNamespace(effectively_cancelled=False),
        _next_send_fn=None,
        _schedule_points=0,
        _cancel_points=0,
    )
    type(real._runner).reschedule(runner, task, sent := object())
    is_concluded = make(SimpleNamespace(runner=runner), instruments={}).run(None)
    return is_concluded and task._abort_func is sent and set(vars(task)) <= set(dir(real))


def hand_over(runner: Any, task: Any, outcome: Callable[[Callable[[], None]], object]) -> None:
    """Make Trio's loop conclude a step that has already run, by giving it one that replays it.

    The program must not see that its step is unfinished. So until the replay, Trio finds no other
    runnable task, no expired deadline and no instrument.
    """
    hidden = runner.deadlines, runner.instruments, task._next_send_fn, task._next_send
    woken = list(runner.runq)

    def restore() -> None:
        runner.deadlines, runner.instruments, task._next_send_fn, task._next_send = hidden
        runner.runq.extend(woken)

    runner.runq.clear()
    runner.runq.append(task)
    task._next_send_fn, task._next_send = outcome, restore
    runner.deadlines, runner.instruments = _NeverDue(runner.deadlines), ()


class _NeverDue:
    """Trio's deadlines, without their expiry. A signal handler may still change them."""

    def __init__(self, deadlines: Any) -> None:
        self._deadlines = deadlines

    def __getattr__(self, name: str) -> Any:
        return getattr(self._deadlines, name)

    def expire(self, _now: float) -> bool:
        return False
