"""The time limit of the user's start-up code, and the diagnosis if it hangs."""

from __future__ import annotations

import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from types import FrameType
from typing import Self

from ztransport_bench.plan.handler import Handler
from ztransport_bench.servers import user_code

START_S_MAX = 180.0
"""The limit for importing the user's module, and again for its servicer's start-up."""
SLOW_S = 2.0
"""A start-up of this length appears in the progress line."""
ANNOUNCE_S = 5.0
"""The same for the whole trial, which also starts Python."""
TOGETHER = 8
"""About this many servers start at once on one core, so each may take that many times as long."""
WAIT_S_MAX = 3 * (1 + TOGETHER) * START_S_MAX
"""The most that `wait_s` can be for a start-up within the limit."""
_SCHEDULER_STATISTICS = Path("/proc/thread-self/schedstat")
REMEDY = (
    "let a servicer return, or yield once it is ready; all variants run at once, so put "
    "BENCH_VARIANT in the name of a file or lock that they cannot share"
)


def quiet_clock() -> float:
    """Return a monotonic time that stands still while this thread waits for a busy core.

    The trial's times decide whether `--duration` is refused, which other programs must not cause.
    """
    waited_ns = 0
    with suppress(OSError):  # Some kernels lack these statistics.
        waited_ns = int(_SCHEDULER_STATISTICS.read_bytes().split()[1])
    return time.monotonic() - waited_ns / 1e9


def limit_s(handler: Handler) -> float:
    """Return the time that one server may take to start."""
    return START_S_MAX + TOGETHER * handler.start_s


def wait_s(handler: Handler) -> float:
    """Return how long to wait for a process: for its import, and a start-up on each event loop."""
    return 3 * limit_s(handler)


@contextmanager
def if_slow(announce: Callable[[], None], seconds: float | None = None) -> Iterator[None]:
    """Call `announce` if the block takes long, so that a quick failure prints only its error."""
    timer = threading.Timer(seconds or ANNOUNCE_S, announce)
    timer.start()
    try:
        yield
    finally:
        timer.cancel()
        timer.join()


class Watchdog:
    """Reports where the user's code waits if the `with` block takes too long.

    It is a thread, because that code may block the event loop.
    """

    def __init__(self, seconds: float, report: Callable[[str], None], remedy: str = REMEDY) -> None:
        self._remedy = remedy
        self._seconds = seconds
        self._report = report
        self.awaited: object = None
        """The coroutine or generator that starts the server. While it waits, no stack has it."""

    def __enter__(self) -> Self:
        self.awaited = None
        self._thread = threading.get_ident()
        self._timer = threading.Timer(self._seconds, self._expire)
        self._timer.daemon = True
        self._timer.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._timer.cancel()

    def _expire(self) -> None:
        place = waiting_place(self.awaited) or _format_frames(_running_frames(self._thread))
        cause = f"its start-up did not end within {self._seconds:.0f} s"
        self._report(f"{cause}: {self._remedy}\nIt waits here:\n{place}")


def waiting_place(awaited: object) -> str:
    """Format the frames in which a coroutine or generator waits; empty if it is running."""
    return _format_frames(traceback.StackSummary.extract(_suspended_frames(awaited)))


def _format_frames(frames: list[traceback.FrameSummary]) -> str:
    return "".join(traceback.format_list(frames)).rstrip()


def _suspended_frames(awaited: object) -> Iterator[tuple[FrameType, int]]:
    """Yield the frames of a chain of coroutines that await each other; none if it is running."""
    # A coroutine's attributes begin with "cr_", and those of an async generator with "ag_".
    while True:
        inner = getattr(awaited, "cr_await", None) or getattr(awaited, "ag_await", None)
        if not inner:
            return
        frame = getattr(awaited, "cr_frame", None) or getattr(awaited, "ag_frame", None)
        if frame:
            yield frame, frame.f_lineno
        awaited = inner


def _running_frames(thread: int) -> list[traceback.FrameSummary]:
    """Return a thread's frames from the call of the user's code onwards."""
    frames = list[traceback.FrameSummary]()
    for frame in traceback.extract_stack(sys._current_frames()[thread]):
        if frame.filename.startswith(user_code.OWN_FRAMES):
            frames.clear()
        else:
            frames.append(frame)
    return frames
