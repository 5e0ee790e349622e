"""Background programs that compete for a core, or keep it awake, during a measurement."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager

from ztransport_bench.host.processes import Program, scratch_folder

__all__ = ["HOG", "IDLER", "in_background"]

HOG = "while True: pass"
# Spins at idle priority: keeps a core from sleeping, but yields it to any other process.
IDLER = "import os; os.sched_setscheduler(0, os.SCHED_IDLE, os.sched_param(0))\n" + HOG


@contextmanager
def in_background(code: str, cores: Sequence[int]) -> Iterator[None]:
    """Run a copy of the Python code on each of the cores for the length of the block."""
    with scratch_folder("in_background") as folder, ExitStack() as running:
        for core in cores:
            program = Program(
                "in_background", [sys.executable, "-c", code], folder / "errors", core=core
            )
            running.callback(program.close)
        yield
