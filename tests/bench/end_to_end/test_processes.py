"""A run's child processes: their output is read, and none outlives the run."""

from __future__ import annotations

import contextlib
import json
import os
import select
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from ztransport_bench.host import processes

PARENT = "import subprocess, sys; print(subprocess.Popen(['sleep', '600']).pid, flush=True)"
WAITS = "; sys.stdin.read()"
RUN = """\
import json, os, signal, sys
from pathlib import Path
from ztransport_bench.host import processes
with processes.scratch_folder("test") as folder:
    (folder / "kept").write_text("x")
    program = processes.Program("sleeper", ["sleep", "600"], folder / "errors")
    print(json.dumps([program.pid, str(folder)]), flush=True)
    sys.stdin.read()
"""
INTERRUPTED = """\
import contextlib, os, signal, subprocess, threading, time
from pathlib import Path
from ztransport_bench.host import processes
class Interrupted(subprocess.Popen):
    def __init__(self, command, **options):
        super().__init__(command, **options)
        if command[0] == "sleep":
            print(self.pid, flush=True)
            signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)
subprocess.Popen = Interrupted
signal.signal(signal.SIGINT, signal.default_int_handler)
with contextlib.suppress(KeyboardInterrupt):
    processes.Program("sleeper", ["sleep", "600"], Path(os.devnull))
    while True:
        time.sleep(0.01)
"""
EXIT_S_MAX = 30


def role(code: str, folder: Path) -> processes.Role:
    return processes.Role("broker", [sys.executable, "-c", code], folder / "errors")


def test_lines_that_arrive_in_one_read_are_returned_one_by_one(tmp_path: Path) -> None:
    talking = role("print('1\\n{\"a\": 2}\\n[3]', flush=True); input()", tmp_path)
    assert [talking.answer() for _ in range(3)] == [1, {"a": 2}, [3]]
    talking.close()


def test_a_child_that_exits_is_reported_with_its_standard_error(tmp_path: Path) -> None:
    ending = role("import sys; sys.exit('the key file is missing')", tmp_path)
    with pytest.raises(processes.BenchError, match="^broker ended: the key file is missing$"):
        ending.answer()
    ending.close()
    assert ending.ended == "ended with status 1"


def test_a_killed_child_is_reported_with_its_signal(tmp_path: Path) -> None:
    sleeping = processes.Program("sleeper", ["sleep", "600"], tmp_path / "errors")
    assert (sleeping.ended, sleeping.pids) == (None, [sleeping.pid])
    descriptor = os.pidfd_open(sleeping.pid)
    os.kill(sleeping.pid, signal.SIGKILL)
    wait_ended(descriptor)
    assert (sleeping.ended, sleeping.pids) == ("was ended by SIGKILL", [])
    sleeping.close()


def test_closing_a_process_also_ends_its_children(tmp_path: Path) -> None:
    parent = role(f"{PARENT}{WAITS}", tmp_path)
    child = parent.answer()
    assert parent.pids == [parent.pid, child]
    descriptor = os.pidfd_open(child)
    parent.close()
    wait_ended(descriptor)


def test_pinning_a_child_to_a_core_leaves_the_parents_affinity_unchanged(tmp_path: Path) -> None:
    before = os.sched_getaffinity(0)
    core = max(before)
    program = processes.Program("sleeper", ["sleep", "600"], tmp_path / "errors", core=core)
    assert os.sched_getaffinity(program.pid) == {core}
    assert os.sched_getaffinity(0) == before
    program.close()


@pytest.mark.slow
def test_a_killed_run_leaves_neither_processes_nor_folders() -> None:
    run = subprocess.Popen(
        [sys.executable, "-c", RUN], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    )
    assert run.stdin is not None
    assert run.stdout is not None
    program, folder = json.loads(run.stdout.readline())
    reaper = children(run.pid) - {program}
    descriptors = [os.pidfd_open(pid) for pid in (program, *reaper)]
    run.kill()
    run.wait()
    run.stdin.close()
    run.stdout.close()
    for descriptor in descriptors:
        wait_ended(descriptor)
    assert len(reaper) == 1
    assert not Path(folder).exists()


def test_an_interrupt_while_a_child_starts_does_not_leave_it_running() -> None:
    done = subprocess.run(
        [sys.executable, "-c", INTERRUPTED], capture_output=True, text=True, check=True
    )
    with contextlib.suppress(ProcessLookupError):
        wait_ended(os.pidfd_open(int(done.stdout)))


def children(pid: int) -> set[int]:
    return set(map(int, Path(f"/proc/{pid}/task/{pid}/children").read_text().split()))


def wait_ended(descriptor: int) -> None:
    """Wait until the process behind a pidfd exits, which makes the pidfd readable."""
    readable, _, _ = select.select([descriptor], [], [], EXIT_S_MAX)
    os.close(descriptor)
    assert readable, "the process goes on"


@pytest.mark.slow
def test_a_child_process_does_not_inherit_the_variables_that_start_a_tracer(tmp_path, monkeypatch):
    for name in ("COV_CORE_SOURCE", "COVERAGE_PROCESS_START"):
        monkeypatch.setenv(name, "set")
    child = processes.Role(
        "sh", ["sh", "-c", "echo [$COV_CORE_SOURCE$COVERAGE_PROCESS_START]"], tmp_path / "log"
    )
    try:
        assert child.line() == "[]"
    finally:
        child.close()


@pytest.mark.slow
def test_descendants_are_found_on_a_kernel_without_lists_of_children(tmp_path, monkeypatch):
    def without_lists(name):
        return tmp_path / "missing" if str(name).endswith("/children") else Path(name)

    parent = processes.Role("parent", [sys.executable, "-c", PARENT + WAITS], tmp_path / "log")
    with contextlib.closing(parent):
        child = int(parent.line())
        monkeypatch.setattr(processes, "Path", without_lists)
        assert parent.pids == [parent.pid, child]
    assert processes.tree_of(parent.pid) == [parent.pid]
