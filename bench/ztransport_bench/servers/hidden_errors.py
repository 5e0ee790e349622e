"""Notices a wrong event loop's error during the trial, although the user's code catches it."""

from __future__ import annotations

import sys
from collections.abc import Callable
from types import FrameType
from typing import Any, Self

from ztransport_bench.servers import mistakes

CALLS_MAX = 50_000
"""Tracing stops after this many calls, so that it adds little to a slow start-up or first call."""


class Tracer:
    """A trace function for the frames of the user's modules, which `is_own` tells by their globals.

    Libraries find their loop by such errors, so only those that reach the user's code count.
    """

    def __init__(self, loop: str, is_own: Callable[[dict[str, Any]], bool]) -> None:
        self._loop = loop
        self._is_own = is_own
        self._calls_left = 0
        self.has_found = False

    def start(self) -> None:
        """Trace this thread, unless a debugger does."""
        self._calls_left = CALLS_MAX
        if sys.gettrace() is None:
            sys.settrace(self)

    def stop(self) -> None:
        """Stop tracing."""
        if sys.gettrace() is self:
            sys.settrace(None)

    def __call__(self, frame: FrameType, event: str, argument: Any) -> Self | None:
        """Handle an event of `sys.settrace`."""
        if event == "call":
            self._calls_left -= 1
            if self._calls_left < 0:
                self.stop()
            frame.f_trace_lines = False
            return self if self._is_own(frame.f_globals) else None
        if event == "exception":
            _, error, trace = argument
            # An error without a deeper frame is the code's own test for a running loop.
            if trace and trace.tb_next and isinstance(error, RuntimeError | TypeError):
                self.has_found |= mistakes.needs_other_loop(error, self._loop)
        return self
