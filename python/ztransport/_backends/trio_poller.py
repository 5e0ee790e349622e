"""Drives an engine from inside Trio's I/O step, which saves a loop iteration for each message.

It relies on Trio's private I/O manager. `drive` first checks that Trio's internals are as expected,
and returns immediately if not. The backend then uses only tasks and public functions.
"""

from __future__ import annotations

import select
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

import trio
from trio.lowlevel import checkpoint, current_task

if TYPE_CHECKING:
    from collections.abc import Callable

    from ztransport._ztransport import Engine

Events = list[tuple[int, int]]


def _run_context() -> Any:
    """Return Trio's thread-local run state if its internals are as expected, else `None`."""
    try:
        from trio._core._io_epoll import EpollIOManager
        from trio._core._run import GLOBAL_RUN_CONTEXT

        runner: Any = GLOBAL_RUN_CONTEXT.runner
        manager: Any = runner.io_manager
        is_known = (
            GLOBAL_RUN_CONTEXT.task is current_task()
            # Trio's guest mode is unsupported, because there another thread waits for I/O.
            and not runner.is_guest
            and type(manager) is EpollIOManager
            and hasattr(manager._epoll, "register")
            and hasattr(runner.deadlines, "expire")
            and hasattr(manager._registered, "default_factory")
        )
    except (ImportError, AttributeError):
        return None
    return GLOBAL_RUN_CONTEXT if is_known else None


async def drive(
    engine: Engine,
    turn: Callable[[], bool],
    *,
    spins: bool,
    failed: Callable[[BaseException], None],
) -> None:
    """Run the engine from Trio's I/O step until cancelled.

    Synchronous handlers see the task that called this as Trio's current task.
    """
    if (context := _run_context()) is None:
        return
    runner, descriptor = context.runner, engine.fileno()
    manager = runner.io_manager
    # Replace the I/O manager, for this run only, by a proxy whose methods can be overridden.
    runner.io_manager = stand_in = SimpleNamespace(
        **{name: getattr(manager, name) for name in dir(manager) if not name.startswith("__")}
    )
    try:
        if await _is_called(stand_in):
            manager._epoll.register(descriptor, select.EPOLLIN)
            # Looking the descriptor up adds it to this defaultdict. That is needed because Trio
            # asks epoll for only as many events as the dictionary has entries.
            manager._registered[descriptor]
            try:
                _hook(stand_in, manager, context, engine, turn, spins=spins, failed=failed)
                await trio.sleep_forever()
            finally:
                del manager._registered[descriptor]
                manager._epoll.unregister(descriptor)
    finally:
        runner.io_manager = manager
        # The replaced methods refer to the proxy. Break that reference cycle, which would keep the
        # engine's memory allocated.
        vars(stand_in).clear()


async def _is_called(stand_in: SimpleNamespace) -> bool:
    """Whether a Trio loop iteration calls ``get_events``, then ``process_events``, as expected."""
    calls: list[tuple[str, object]] = []

    def watched(name: str, method: Any) -> Callable[..., Any]:
        def call(*arguments: Any) -> Any:
            calls.append((name, [isinstance(each, list) for each in arguments]))
            return method(*arguments)

        return call

    for name in ("get_events", "process_events"):
        setattr(stand_in, name, watched(name, getattr(stand_in, name, None)))
    await checkpoint()
    return calls == [("get_events", [False]), ("process_events", [True])]


def _hook(
    stand_in: SimpleNamespace,
    manager: Any,
    context: Any,
    engine: Engine,
    turn: Callable[[], bool],
    *,
    spins: bool,
    failed: Callable[[BaseException], None],
) -> None:
    wait: Callable[[float], Events] = manager.get_events
    process: Callable[[Events], None] = manager.process_events
    flush, spin, task = engine.flush_due, engine.spin, current_task()
    expire, now = context.runner.deadlines.expire, context.runner.clock.current_time
    readable = (engine.fileno(), select.EPOLLIN)
    has_more = True

    def get_events(timeout: float) -> Events:
        flush()
        if has_more:
            events = wait(0)
            return events if readable in events else [*events, readable]
        if spins and timeout > 0:
            spin(timeout)
        return wait(timeout)

    def process_events(events: Events) -> None:
        nonlocal has_more
        if readable not in events:
            process(events)
            return
        if len(events) > 1:
            process([event for event in events if event != readable])
        # Expire Trio's cancel scopes before the engine runs. Otherwise a call inside an expired
        # scope would raise the engine's own timeout instead of being cancelled.
        expire(now())
        context.task = task
        try:
            has_more = turn()
        except BaseException as error:
            stand_in.get_events, stand_in.process_events = wait, process
            manager._epoll.modify(readable[0], 0)
            failed(error)
        finally:
            del context.task

    stand_in.get_events, stand_in.process_events = get_events, process_events
