"""Makes a measurement of several minutes visible to pytest's user, and invisible to its timeouts.

The measurement runs in a test's fixture, because it may need the user's other fixtures.
"""

from __future__ import annotations

import faulthandler
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from typing import Any

import pytest


class Timer:
    """A plugin that remembers pytest-timeout's running timer."""

    def __init__(self) -> None:
        self.running: tuple[pytest.Item, Any] | None = None

    @pytest.hookimpl(optionalhook=True, tryfirst=True)
    def pytest_timeout_set_timer(self, item: pytest.Item, settings: Any) -> None:
        """Note a timer. Returning None leaves it to pytest-timeout to set it."""
        self.running = item, settings

    @pytest.hookimpl(optionalhook=True, tryfirst=True)
    def pytest_timeout_cancel_timer(self) -> None:
        """Forget the timer."""
        self.running = None


TIMER = pytest.StashKey[Timer]()


@contextmanager
def without_timeouts(config: pytest.Config) -> Iterator[None]:
    """Stop the current test's timers, and start them again afterwards with their whole time."""
    with ExitStack() as afterwards:
        if running := config.stash[TIMER].running:
            item, settings = running
            config.hook.pytest_timeout_cancel_timer(item=item)
            afterwards.callback(config.hook.pytest_timeout_set_timer, item=item, settings=settings)
        # Without pytest's own timeout, a timer of faulthandler's belongs to the user.
        if config.pluginmanager.has_plugin("faulthandler"):
            seconds = float(config.getini("faulthandler_timeout") or 0)
            if seconds > 0:
                faulthandler.cancel_dump_traceback_later()
                afterwards.callback(_start_faulthandler, config, seconds)
        yield


def _start_faulthandler(config: pytest.Config, seconds: float) -> None:
    """Start pytest's own timer as pytest does. It has no public way to do that."""
    plugin = config.pluginmanager.getplugin("faulthandler")
    stderr_key = getattr(plugin, "fault_handler_stderr_fd_key", None)
    exits = False
    with suppress(ValueError):  # an older pytest lacks this setting
        exits = config.getini("faulthandler_exit_on_timeout")
    if stderr_key:
        faulthandler.dump_traceback_later(seconds, file=config.stash[stderr_key], exit=exits)


def progress(config: pytest.Config) -> Callable[[str], None]:
    """Return a callback that shows progress: in place on a terminal, else a line for each block."""
    reporter = config.pluginmanager.getplugin("terminalreporter")
    capture = config.pluginmanager.getplugin("capturemanager")
    last_stage = ""

    def show(line: str) -> None:
        nonlocal last_stage
        stage = line.partition(",")[0]
        if reporter is None or (stage == last_stage and not reporter.isatty()):
            return
        with capture.global_and_fixture_disabled() if capture else nullcontext():
            if reporter.isatty() and not line.startswith(("warning: ", "note: ")):
                reporter.rewrite(line, erase=True)
            elif " left" in line:  # The time left would soon be wrong in a line that stays.
                reporter.write_line(line.partition(": ")[0])
            else:
                reporter.write_line(line)
            reporter.flush()
        last_stage = stage

    return show
