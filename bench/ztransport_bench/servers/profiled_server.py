"""Lets the run control the profiler of a server that was started to be profiled.

The commands come on standard input, so the user's code keeps all signals. Measured servers have
none of this.
"""

from __future__ import annotations

import asyncio
import json
import marshal
import os
import sys
import threading
from collections.abc import Callable
from functools import cached_property, partial
from pathlib import Path

from ztransport_bench.host.distributions import Distributions
from ztransport_bench.host.profiler import Profiler
from ztransport_bench.servers import user_code

LIBRARIES = "libraries"
ATTACH = "attach"
CLEAR = "clear"
TAKE = "take"
SAVE = "save"

Reply = Callable[[object], None]


def marker_file(job_file: Path) -> Path:
    """Return the file whose presence makes the servers of a job profile themselves."""
    return job_file.with_suffix(".profiled")


def accept_commands_after(reply: Reply, job_file: Path, module: str) -> Reply:
    """Wrap the function that reports a server's address, so that commands are read from then."""
    if not marker_file(job_file).exists():
        return reply
    profiler = Profiler(partial(user_code.is_own, module))

    def reply_and_obey(status: object) -> None:
        reply(status)
        if isinstance(status, dict) and "address" in status:
            arguments = _Commands(profiler), reply
            threading.Thread(target=_obey, args=arguments, daemon=True).start()

    return reply_and_obey


def _loop_scheduler() -> Callable[..., object]:
    """Return the function by which another thread makes the running event loop call something."""
    if loop := asyncio._get_running_loop():
        return loop.call_soon_threadsafe
    import trio  # A gRPC server starts faster without it.

    return trio.lowlevel.current_trio_token().run_sync_soon


class _Commands:
    """Has a method for each command. It must be created in the server's event loop."""

    def __init__(self, profiler: Profiler) -> None:
        self._profiler = profiler
        self._in_loop = _loop_scheduler()

    @cached_property
    def _installed(self) -> Distributions:
        return Distributions()

    def libraries(self, *files: str) -> object:
        """Return the version of each distribution, and the distributions of some files."""
        names = {self._installed.name_of(Path(file)) for file in files}
        return {"versions": self._installed.versions, "of_files": sorted(names - {""})}

    def attach(self, *changed: str) -> None:
        """Begin to profile, given the distributions in which the sides differ."""
        name_of = self._installed.name_of

        def changed_distribution(file: Path) -> str:
            name = name_of(file)
            return name if name in changed else ""

        self._profiler.watch(changed_distribution)
        self._in_loop(self._profiler.attach)

    def clear(self) -> None:
        """Discard what has been profiled so far."""
        self._profiler.clear()
        self.take()

    def take(self) -> object:
        """Return the profiled seconds since the previous `take`."""
        return self._profiler.take_seconds()

    def save(self, file: str) -> object:
        """Write the profile, and return its functions' places and the calls into each library."""
        profiler = self._profiler
        if not profiler.is_displaced:
            Path(file).write_bytes(marshal.dumps(profiler.stats()))
        return {"places": dict(profiler.places), "entries": dict(profiler.entries)}


def _obey(commands: _Commands, reply: Reply) -> None:
    sys.setprofile(None)
    # A forked worker closes `sys.stdin`, and would wait for the lock that this read holds.
    for line in os.fdopen(os.dup(0), "rb", buffering=0):
        name, *arguments = json.loads(line)
        reply({"result": getattr(commands, name)(*arguments)})
