"""Lets the run control the profiler of a server that was started to be profiled.

The commands come on standard input, so the user's code keeps all signals. Measured servers have
none of this.
"""

from __future__ import annotations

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

CLEAR, TAKE, SAVE = "clear", "take", "save"

Reply = Callable[[object], None]


def marker(job_file: Path) -> Path:
    """Return the file whose presence makes the servers of a job profile themselves."""
    return job_file.with_suffix(".profiled")


def replying(reply: Reply, job_file: Path, module: str) -> Reply:
    """Wrap the function that reports a server's address, so that profiling begins with that."""
    if not marker(job_file).exists():
        return reply
    profiler = Profiler(partial(user_code._is_own, module))

    def reply_and_profile(status: object) -> None:
        threading.Thread(target=_obey, args=(profiler, reply), daemon=True).start()
        reply(status)
        profiler.attach()

    return reply_and_profile


def _obey(profiler: Profiler, reply: Reply) -> None:
    sys.setprofile(None)
    # A forked worker closes `sys.stdin`, and would wait for the lock that this read holds.
    for line in os.fdopen(os.dup(0), "rb", buffering=0):
        command, *arguments = json.loads(line)
        if command == CLEAR:
            profiler.clear()
        elif command == SAVE and not profiler.is_displaced:
            Path(*arguments).write_bytes(marshal.dumps(profiler.stats()))
        reply({"seconds": profiler.take_seconds(), "places": profiler.places.copy()})
