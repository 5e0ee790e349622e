"""Decides whether a pooled task may run another handler, which no code must be able to notice.

A new task costs up to 14 times as much as a short handler, so the pool reuses tasks. But libraries
key state by the current task, and programs keep a task in order to cancel it later. Either would
then affect an unrelated call. So a `Watch` records the task's state before its first handler, and
the task is reused only while that is unchanged: no new strong or weak reference, callback, name or
attribute. A program that observes all tasks, through a task factory or a Trio instrument, gets a
new task for each call.

The checks rely on CPython's reference counts and on private details of the task classes. So the
first task of each class runs a self-test, which makes each kind of change on purpose. If one goes
unnoticed, no task of that class is reused.

The reference counts are safe without the GIL too: a task's own thread reads them, and a reference
that another thread has dropped may be counted for longer, but none goes uncounted.
"""

from __future__ import annotations

import sys
import weakref
from gc import get_referents
from typing import TYPE_CHECKING, Any, ClassVar, Final
from weakref import getweakrefcount

if TYPE_CHECKING:
    import asyncio
    from collections.abc import Iterator, Mapping

    import trio

_IS_CPYTHON: Final = sys.implementation.name == "cpython"

_MISSES_MAX: Final = 8
_TASKS_PER_PROBE: Final = 64

_is_watchable: dict[type, bool] = {}
"""For each task class, whether a self-test has shown that `Watch` detects every kind of change to
such a task.
"""


class Watch:
    """Detects changes to the running task. This base class never allows reuse."""

    __slots__ = ()

    def begin(self) -> None:
        """Record the task's state.

        No caller may hold a temporary reference to the task, which would distort its reference
        count.
        """

    def is_untouched(self) -> bool:
        """Whether the task is unchanged since `begin`."""
        return False

    def touch(self) -> Iterator[None]:
        """For the self-test: change the task in one way before each ``yield``, then undo that."""
        yield from ()


NO_REUSE: Final = Watch()


class AsyncioWatch(Watch):
    """Watches an asyncio task, whose referents include its callbacks, name and attributes.

    This class serves the self-test. `asyncio.Loop._work` makes the same check inline, because two
    method calls would add 4 % to the cost of a request whose handler waits.
    """

    __slots__ = ("_factory", "_referents", "_strong", "_task", "_weak")

    # Free-threaded builds are excluded, because there `get_referents` stops all other threads.
    is_supported = _IS_CPYTHON and "t" not in sys.abiflags

    def __init__(self, task: asyncio.Task[Any]) -> None:
        self._task, self._factory = task, task.get_loop().get_task_factory

    def begin(self) -> None:
        """Record the task's state."""
        self._strong, self._weak = sys.getrefcount(self._task), getweakrefcount(self._task)
        self._referents = get_referents(self._task)

    def is_untouched(self) -> bool:
        """Whether the task is unchanged, swallowed no cancellation, and no task factory is set."""
        return (
            sys.getrefcount(self._task) == self._strong
            and getweakrefcount(self._task) == self._weak
            and get_referents(self._task) == self._referents
            and not self._task.cancelling()
            and self._factory() is None
        )

    def touch(self) -> Iterator[None]:
        """For the self-test: reference the task, then add a callback, a name and an attribute."""
        yield from _refer_to(self)
        self._task.add_done_callback(id)
        yield
        self._task.remove_done_callback(id)
        name = self._task.get_name()
        self.begin()
        self._task.set_name(f"{name}'")
        yield
        self._task.set_name(name)
        self.begin()
        self._task.trial = True  # type: ignore[attr-defined]
        yield
        del self._task.trial  # type: ignore[attr-defined]


class AsyncioReuse:
    """Decides which new asyncio tasks are watched. The others run a single handler.

    Watching costs nearly as much as creating a task, and is wasted if the task cannot be reused, as
    after every handler that sets a context variable. So after `_MISSES_MAX` such tasks in a row,
    only one in `_TASKS_PER_PROBE` is watched, until one can be reused again.
    """

    __slots__ = ("_is_enabled", "_unwatched", "misses")

    def __init__(self, *, is_enabled: bool) -> None:
        self._is_enabled = is_enabled
        self._unwatched = 0
        self.misses = 0
        """How many handlers in a row have ended a watched task."""

    def should_watch(self, task: asyncio.Task[Any]) -> bool:
        """Whether to watch a new task, so that it may run further handlers."""
        if self.misses >= _MISSES_MAX:
            self._unwatched += 1
            if self._unwatched % _TASKS_PER_PROBE:
                return False
        return self._is_enabled and validated(AsyncioWatch(task)) is not NO_REUSE


class TrioWatch(Watch):
    """Watches a Trio task, which has no callbacks and accepts no new attributes."""

    __slots__ = ("_instruments", "_name", "_strong", "_task", "_weak")

    is_supported = _IS_CPYTHON

    harmless: ClassVar[set[type]] = set()
    """Instrument classes that do not observe tasks, and so do not prevent reuse."""

    def __init__(self, task: trio.lowlevel.Task, instruments: Mapping[object, None]) -> None:
        self._task, self._instruments = task, instruments

    def begin(self) -> None:
        """Record the task's state."""
        self._strong, self._weak = sys.getrefcount(self._task), getweakrefcount(self._task)
        self._name = self._task.name

    def is_untouched(self) -> bool:
        """Whether the task is unchanged, and no Trio instrument observes tasks."""
        return (
            sys.getrefcount(self._task) == self._strong
            and getweakrefcount(self._task) == self._weak
            and self._task.name is self._name
            and (not self._instruments or self.harmless.issuperset(map(type, self._instruments)))
        )

    def may_recover(self) -> bool:
        """Whether the task has new references, which may pass, and no instrument observes it."""
        is_observed = not self.harmless.issuperset(map(type, self._instruments))
        return sys.getrefcount(self._task) > self._strong and not is_observed

    def touch(self) -> Iterator[None]:
        """For the self-test: reference the task, rename it, and add a Trio instrument."""
        import trio

        yield from _refer_to(self)
        if hasattr(self._task, "__dict__"):
            raise AttributeError("attributes would go unnoticed")
        name, self._task.name = self._task.name, ""
        yield
        self._task.name = name
        self.begin()
        trio.lowlevel.add_instrument(instrument := trio.abc.Instrument())
        yield
        trio.lowlevel.remove_instrument(instrument)


def _refer_to(watch: AsyncioWatch | TrioWatch) -> Iterator[None]:
    for reference in (lambda task: [task], weakref.ref):
        kept = reference(watch._task)
        yield
        del kept


def has_failed(kind: type) -> bool:
    """Whether the self-test has shown that tasks of this class cannot be reused."""
    return _is_watchable.get(kind) is False


def validated(watch: AsyncioWatch | TrioWatch) -> Watch:
    """Return ``watch`` if it is known to detect all changes to its task, and else `NO_REUSE`.

    The first task of each class runs a self-test to find that out, and is not reused itself.
    """
    if not watch.is_supported:
        return NO_REUSE
    if (is_watchable := _is_watchable.get(kind := type(watch._task))) is not None:
        return watch if is_watchable else NO_REUSE
    try:
        watch.begin()
        # A task factory or instrument makes every task look changed. While one is installed, leave
        # the self-test to a later task.
        if watch.is_untouched():
            noticed = [not watch.is_untouched() for _ in watch.touch()]
            _is_watchable[kind] = all(noticed)
    except Exception:
        _is_watchable[kind] = False
    # Never reuse the task that ran the self-test: it may be left in a state that hides a handler's
    # changes.
    return NO_REUSE
