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
from functools import partial
from pathlib import Path

from ztransport_bench.host._profiler import Profiler
from ztransport_bench.run import user_code

ATTACH = "attach"
CLEAR, TAKE, SAVE = "clear", "take", "save"

Reply = Callable[[object], None]


def marker(job_file: Path) -> Path:
    """Return the file whose presence makes the servers of a job profile themselves."""
    return job_file.with_suffix(".profiled")


def replying(reply: Reply, job_file: Path, module: str) -> Reply:
    """Wrap the function that reports a server's address, so that commands are read from then."""
    if not marker(job_file).exists():
        return reply
    profiler = Profiler(partial(user_code._is_own, module))

    def reply_and_obey(status: object) -> None:
        reply(status)
        if isinstance(status, dict) and "address" in status:
            arguments = profiler, _loop_scheduler(), reply
            threading.Thread(target=_obey, args=arguments, daemon=True).start()

    return reply_and_obey


def _loop_scheduler() -> Callable[..., object]:
    """Return the function by which another thread makes the running event loop call something."""
    if loop := asyncio._get_running_loop():
        return loop.call_soon_threadsafe
    import trio  # A gRPC server starts faster without it.

    return trio.lowlevel.current_trio_token().run_sync_soon


def _obey(profiler: Profiler, in_loop: Callable[..., object], reply: Reply) -> None:
    sys.setprofile(None)
    # A forked worker closes `sys.stdin`, and would wait for the lock that this read holds.
    for line in os.fdopen(os.dup(0), "rb", buffering=0):
        command, *arguments = json.loads(line)
        if command == ATTACH:
            in_loop(profiler.attach)
        elif command == CLEAR:
            profiler.clear()
        elif command == SAVE and not profiler.is_displaced:
            Path(*arguments).write_bytes(marshal.dumps(profiler.stats()))
        reply({"seconds": profiler.take_seconds(), "places": profiler.places.copy()})
