"""Executes schedules in a child process, which is replaced after a fault, a hang or a crash.

A hang is measured in the time for which the child has nothing to do. Time in which one of its
threads waits for a CPU does not count, so a loaded machine causes no false report.
"""

from __future__ import annotations

import gc
import logging
import multiprocessing
import os
import re
import sys
import threading
import time
import warnings
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

import psutil

import ztransport as zt
from tests.explorer.backends import BACKENDS
from tests.explorer.run import Run
from tests.explorer.schedule import Schedule

LOSS = re.compile(r"\(forward |more like this")
"""A refused `forward` is rightly logged as an error. Repetitions of others add nothing."""

LASTING_THREADS = ("Trio", "ztransport-log")
"""Threads that belong to the process, and not to a node."""

TICK_SECONDS = 0.05
CPU_SECONDS_MAX = 30
"""A run that takes more CPU time is spinning."""


@dataclass
class Outcome:
    faults: list[str] = field(default_factory=list)
    trace: list[str] = field(default_factory=list)
    has_hung: bool = False
    steps: int = 0
    disturbances: list[str] = field(default_factory=list)


class Worker:
    def __init__(self, scenarios: Mapping[str, Callable], patience: float, *, traces: bool = False):
        self._scenarios, self._patience, self._traces = scenarios, patience, traces
        self._process = None

    def execute(self, schedule: Schedule) -> Outcome:
        if self._process is None:
            self._start()
        self._pipe.send(schedule)
        outcome = Outcome()
        try:
            self._follow(outcome)
        except (EOFError, ConnectionError):
            self._process.join()
            outcome.faults.append(f"the process ends with status {self._process.exitcode}")
        if outcome.faults:
            self.close()
        return outcome

    def close(self) -> None:
        if self._process is not None:
            self._process.kill()
            self._process.join()
            self._pipe.close()
            self._process = None

    def _start(self) -> None:
        context = multiprocessing.get_context("fork")
        self._pipe, other_end = context.Pipe()
        self._process = context.Process(target=self._serve, args=(other_end,), daemon=True)
        self._process.start()
        other_end.close()

    def _follow(self, outcome: Outcome) -> None:
        child = psutil.Process(self._process.pid)
        cpu_max = sum(child.cpu_times()[:2]) + CPU_SECONDS_MAX
        idle, waits = 0.0, ["the run hangs"]
        while idle < self._patience:
            if not self._pipe.poll(TICK_SECONDS):
                if sum(child.cpu_times()[:2]) > cpu_max:
                    break
                idle += 0 if _wants_cpu(child.pid) else TICK_SECONDS
                continue
            kind, value = self._pipe.recv()
            if kind == "done":
                outcome.steps, outcome.disturbances = value
                return
            {"fault": outcome.faults, "trace": outcome.trace, "waits": waits}[kind].append(value)
        outcome.faults.append(waits[-1])
        outcome.has_hung = True

    def _serve(self, pipe) -> None:
        self._pipe.close()
        lock = threading.RLock()

        def report(kind, value):
            if self._traces or kind != "trace":
                with lock:
                    pipe.send((kind, value))

        _report_errors(report)
        gc.freeze()  # Collections then visit only what the runs create.
        with suppress(EOFError):
            while True:
                schedule = pipe.recv()
                report("done", _execute(self._scenarios[schedule.scenario], schedule, report))


def _wants_cpu(pid: int) -> bool:
    for path in Path(f"/proc/{pid}/task").glob("*/stat"):
        with suppress(OSError):
            if path.read_text().rpartition(")")[2].split()[0] in "RD":
                return True
    return False


def _report_errors(report) -> None:
    """Treat every logged error, warning of Python's and exception without a receiver as a fault."""

    class Handler(logging.Handler):
        def emit(self, record):
            report("trace", f"     log: {(text := self.format(record))}")
            if record.levelno >= logging.ERROR and not LOSS.search(text):
                report("fault", f"an error is logged: {record.getMessage().splitlines()[0]}")

    def escaped(details):
        report("fault", f"an exception escapes: {details.exc_value!r}")

    logging.basicConfig(handlers=[Handler()], format="%(message)s", force=True)
    warnings.simplefilter("error")
    sys.unraisablehook = threading.excepthook = escaped


def _execute(scenario, schedule: Schedule, report) -> tuple[int, list[str]]:
    BACKENDS[schedule.backend]()  # The loop of `ztransport.sync` lasts as long as the process.
    before = _resources()
    run = Run(schedule, report)
    run.execute(scenario)
    result = run.steps, list(run.disturbances)
    del run
    pause = 0.001
    while left := sorted(name for key, name in _resources().items() if key not in before):
        report("waits", f"{left[0]} is left")
        time.sleep(pause := min(2 * pause, 0.2))
    return result


def _resources() -> dict[object, str]:
    """Return the threads, the descriptors, and the objects that can hold buffers."""
    gc.collect()
    kinds = (zt.Node, zt.Peer, zt.Stream, zt.Message, zt.Subscription)
    objects = [each for each in gc.get_objects() if issubclass(type(each), kinds)]
    found: dict[object, str] = {id(each): f"a {type(each).__name__}" for each in objects}
    threads = [each for each in threading.enumerate() if not each.name.startswith(LASTING_THREADS)]
    found |= {each.ident: f"the thread {each.name}" for each in threads}
    for number in os.listdir("/proc/self/fd"):  # noqa: PTH208
        with suppress(FileNotFoundError):  # The listing's own descriptor is closed by now.
            target = Path("/proc/self/fd", number).readlink()
            found[number, target] = f"the descriptor {target}"
    return found
