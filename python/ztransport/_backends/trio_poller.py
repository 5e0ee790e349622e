"""Drives an engine from inside Trio's I/O step, which saves a loop iteration for each message.

It relies on Trio's private I/O manager. If `trio_internals` finds that to be different, `drive`
returns immediately. The backend then uses only tasks and public functions.
"""

from __future__ import annotations

import select
from typing import TYPE_CHECKING, Any, Final

import trio
from trio.lowlevel import current_clock, current_task

from ztransport._backends import trio_internals

if TYPE_CHECKING:
    from collections.abc import Callable

    from ztransport._ztransport import Engine

Events = list[tuple[int, int]]

_WAIT_SECONDS_MAX: Final = 3600.0


async def drive(
    engine: Engine,
    turn: Callable[[], bool],
    *,
    spins: bool,
    is_real_time: bool,
    failed: Callable[[BaseException], None],
    began: Callable[[bool], None],
) -> None:
    """Run the engine from Trio's I/O step until cancelled.

    Synchronous handlers see the task that called this as Trio's current task. Once the self-test
    has passed, ``began`` gets whether Trio shows enough of its work to stay in the poller.
    """
    if (context := trio_internals.poller_context()) is None:
        return
    runner, descriptor = context.runner, engine.fileno()
    manager = runner.io_manager
    runner.io_manager = stand_in = trio_internals.copy_of(manager)
    try:
        is_called, shows_its_work = await trio_internals.watch_iteration(stand_in, runner)
        # A mock clock jumps when Trio's own loop finds that it is idle.
        stays = shows_its_work and is_real_time
        if is_called:
            manager._epoll.register(descriptor, select.EPOLLIN)
            # Looking the descriptor up adds it to this defaultdict. That is needed because Trio
            # asks epoll for only as many events as the dictionary has entries.
            manager._registered[descriptor]
            try:
                poller = _Poller(manager, context, engine, turn, failed, spins=spins, stays=stays)
                stand_in.get_events = poller.get_events
                stand_in.process_events = poller.process_events
                began(shows_its_work)
                await trio.sleep_forever()
            finally:
                del manager._registered[descriptor]
                manager._epoll.unregister(descriptor)
    finally:
        runner.io_manager = manager


class _Poller:
    """The two methods of Trio's I/O manager that run the engine.

    If it ``stays``, it returns to Trio only when Trio has something to do.
    """

    def __init__(
        self,
        manager: Any,
        context: Any,
        engine: Engine,
        turn: Callable[[], bool],
        failed: Callable[[BaseException], None],
        *,
        spins: bool,
        stays: bool,
    ) -> None:
        self._manager, self._context, self._runner = manager, context, context.runner
        self._flush, self._spin = engine.flush_due, engine.spin if spins else None
        self._turn, self._failed = turn, failed
        self._task, self._clock = current_task(), current_clock()
        self._instruments = trio_internals.instruments()
        self._stays = stays and self._instruments is not None
        self._readable = (engine.fileno(), select.EPOLLIN)
        # `_served` has an event, so that Trio does not take the run to be idle.
        self._alone, self._served = [self._readable], [self._readable]
        self._has_more = True

    def get_events(self, timeout: float) -> Events:
        """Flush the engine's output, and wait for I/O."""
        self._flush()
        manager, runner = self._manager, self._runner
        while timeout > 0 and not self._has_more:
            if self._spin is not None:
                self._spin(timeout)
            events: Events = manager.get_events(timeout)
            if (
                not self._stays
                or events != self._alone
                or self._instruments
                or runner.waiting_for_idle
            ):
                return events
            has_more = self._serve()
            self._flush()
            if runner.runq or has_more or self._instruments:
                return self._served
            timeout = runner.deadlines.next_deadline() - self._clock.current_time()
            if timeout > _WAIT_SECONDS_MAX:  # `min` would cost a call.
                timeout = _WAIT_SECONDS_MAX
        events = manager.get_events(0)
        if self._has_more and self._readable not in events:
            return [*events, self._readable]
        return events

    def process_events(self, events: Events) -> None:
        """Pass Trio its own events, and run the engine if it has work."""
        if self._readable not in events:
            self._manager.process_events(events)
        elif events is not self._served:
            if len(events) > 1:
                self._manager.process_events([one for one in events if one != self._readable])
            self._serve()

    def _serve(self) -> bool:
        """Run one turn of the engine, and return whether it has more work."""
        # Expire Trio's cancel scopes before the engine runs. Otherwise a call inside an expired
        # scope would raise the engine's own timeout instead of being cancelled.
        self._runner.deadlines.expire(self._clock.current_time())
        self._context.task = self._task
        try:
            self._has_more = self._turn()
        except BaseException as error:
            # The engine is broken, so it must not be used again.
            self._has_more = False
            self._flush, self._spin = lambda: None, None
            self._manager._epoll.modify(self._readable[0], 0)
            self._failed(error)
        finally:
            del self._context.task
        return self._has_more
