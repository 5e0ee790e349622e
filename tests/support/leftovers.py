"""A pytest plugin that fails the run if a process started by a test is still running at its end."""

import contextlib
import os
import uuid

import psutil
import pytest

VARIABLE = "PYTEST_RUN_ID"
EXIT_SECONDS = 10


class Watch:
    """Finds the tests' processes by an inherited environment variable, so orphans are found too."""

    def __init__(self):
        self.run = os.environ[VARIABLE] = uuid.uuid4().hex

    def started(self):
        for process in psutil.process_iter(["environ", "cmdline"]):
            # Two helper processes exit only after pytest does, so they do not count: the
            # benchmark's reaper, which cleans up its children, and multiprocessing's resource
            # tracker.
            command = " ".join(process.info["cmdline"] or ())
            is_helper = command.endswith("reaper.py") or "resource_tracker" in command
            if (process.info["environ"] or {}).get(VARIABLE) == self.run and not is_helper:
                yield process

    @pytest.hookimpl(trylast=True)
    def pytest_sessionfinish(self, session):
        psutil.wait_procs(list(self.started()), timeout=EXIT_SECONDS)
        for process in self.started():
            print(f"\nleft running by a test: {' '.join(process.info['cmdline'] or ())}")
            session.exitstatus = session.exitstatus or pytest.ExitCode.TESTS_FAILED
            with contextlib.suppress(psutil.NoSuchProcess):
                process.kill()
