"""Gives the benchmark's own processes a high priority for one short window.

Even on a quiet machine, other tasks take a core for a few milliseconds several times a second. That
delays about 1 % of the messages, and so decides a p99. A process displaces such a task at once only
if it has both a larger weight and a shorter time slice.

Real-time priority would do that too, but it lowers the cost of a proxy, probably because real-time
processes of equal priority do not preempt each other.
"""

from __future__ import annotations

import ctypes
import os
import platform
import re
from collections.abc import Collection, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path

from ztransport_bench.host import machine

WINDOW_S_MAX = 0.5
"""A longer window keeps the normal priority, because a full core leaves others only 1 % of it."""
_NICE = -20
_WEIGHT = 86
"""The weight of that nice value, as a multiple of the default weight."""
_SLICE_NS = 500_000
"""This slice is below the kernel's default, and above the time that a message takes."""
_CAP_SYS_ADMIN = 21
_CAP_SYS_NICE = 23
_CAPABILITIES = 1 << _CAP_SYS_ADMIN | 1 << _CAP_SYS_NICE
"""Without CAP_SYS_ADMIN, the kernel changes an autogroup's weight only ten times a second."""
_SCHED_SETATTR = {"x86_64": 314, "aarch64": 274}
_SCHED_GETATTR = {"x86_64": 315, "aarch64": 275}
"""The numbers of two system calls that neither Python nor glibc before 2.41 wraps."""
_NOT_PERMITTED = "it needs root, with the capabilities CAP_SYS_NICE and CAP_SYS_ADMIN"
_IN_CGROUP = (
    "the command runs in a CPU cgroup, as under systemd or in a container: give that cgroup and "
    "its parents a cpu.weight of 10000 (in cgroup v1, cpu.shares of 102400)"
)

_libc = ctypes.CDLL(None)


class _Attributes(ctypes.Structure):
    """The `struct sched_attr` of sched_setattr(2). Under SCHED_OTHER, `runtime` is the slice."""

    _fields_ = (
        ("size", ctypes.c_uint32),
        ("policy", ctypes.c_uint32),
        ("flags", ctypes.c_uint64),
        ("nice", ctypes.c_int32),
        ("priority", ctypes.c_uint32),
        ("runtime", ctypes.c_uint64),
        ("deadline", ctypes.c_uint64),
        ("period", ctypes.c_uint64),
    )


def obstacle() -> str | None:
    """Say why this process cannot give its children a high priority; None if it can."""
    if os.sched_getscheduler(0) != os.SCHED_OTHER or os.nice(0):
        return "the command already has a priority of your choice, as from nice or chrt"
    if platform.machine() not in _SCHED_SETATTR:
        return "it needs x86-64 or aarch64"
    effective = re.search(r"CapEff:\s*(\w+)", machine.read(Path("/proc/self/status")) or "")
    if not effective or int(effective[1], 16) & _CAPABILITIES != _CAPABILITIES:
        return _NOT_PERMITTED
    # In a CPU cgroup, Linux accepts an autogroup's nice value but ignores it, and a thread's counts
    # only within that cgroup. Against other programs, the cgroup's own weight decides.
    cgroup_weight = machine.cpu_weight()
    if cgroup_weight is not None and cgroup_weight < _WEIGHT:
        return _IN_CGROUP
    with ThreadPoolExecutor(1) as thread:  # The trial's priority ends with its thread.
        return thread.submit(_try_on_this_thread).result()


def _try_on_this_thread() -> str | None:
    """Root of a user namespace has capabilities that do not count, so only a trial is certain."""
    _set_thread(0, _NICE, _SLICE_NS)
    granted = _Attributes()
    number = _SCHED_GETATTR[platform.machine()]
    _libc.syscall(number, 0, ctypes.byref(granted), ctypes.sizeof(granted), 0)
    if granted.nice != _NICE:
        return _NOT_PERMITTED
    return None if granted.runtime == _SLICE_NS else "it needs Linux 6.12 or newer"


@contextmanager
def raised(pids: Collection[int]) -> Iterator[None]:
    """Raise the priority of some processes, which must not be in this process's session."""
    try:
        _set_processes(pids, _NICE, _SLICE_NS)
        yield
    finally:
        try:
            _set_processes(pids, 0, 0)
        except KeyboardInterrupt:
            _set_processes(pids, 0, 0)
            raise


def _set_processes(pids: Collection[int], nice: int, slice_ns: int) -> None:
    for pid in pids:
        with suppress(OSError):  # The process has ended, or the kernel has no autogroups.
            for thread in Path(f"/proc/{pid}/task").iterdir():
                _set_thread(int(thread.name), nice, slice_ns)
            # With autogroups, a thread's nice value counts only within its session.
            Path(f"/proc/{pid}/autogroup").write_text(str(nice))


def _set_thread(thread: int, nice: int, slice_ns: int) -> None:
    """Set a thread's weight and slice. A slice of 0 is the kernel's default."""
    size = ctypes.sizeof(_Attributes)
    attributes = _Attributes(size=size, policy=os.SCHED_OTHER, nice=nice, runtime=slice_ns)
    _libc.syscall(_SCHED_SETATTR[platform.machine()], thread, ctypes.byref(attributes), 0)
