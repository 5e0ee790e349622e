"""Waits for a state that no event announces. Wait for the state that the test then asserts."""

import asyncio
import itertools
import time

import sniffio
import trio
import trio.testing

HANG_SECONDS = 60
"""How long any test may wait. It only turns a hang into a failure, so a busy machine must fit."""

_EAGER_POLLS = 200
_PAUSE_SECONDS = 0.002


async def until(condition):
    """Let the event loop run until the condition holds. The test's watchdog bounds the wait."""
    is_trio = sniffio.current_async_library() == "trio"
    # A pause would move a mock clock, or never end.
    may_pause = not (is_trio and isinstance(trio.lowlevel.current_clock(), trio.testing.MockClock))
    for polls in itertools.count():
        if condition():
            return
        pause = _PAUSE_SECONDS if may_pause and polls >= _EAGER_POLLS else 0
        await (trio if is_trio else asyncio).sleep(pause)


def block_until(condition):
    """Like `until`, for a test without an event loop."""
    end = time.monotonic() + HANG_SECONDS
    while not condition():
        assert time.monotonic() < end, f"the condition did not hold within {HANG_SECONDS} s"
        time.sleep(5 * _PAUSE_SECONDS)
