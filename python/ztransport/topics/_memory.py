"""The memory of this process: its limits, its size, and returning what is unused."""

from __future__ import annotations

import marshal
import os
import re
import resource
import sys
import time
from collections.abc import Callable, Iterable, Iterator, MutableSequence
from contextlib import ExitStack, contextmanager, suppress
from io import BytesIO
from pathlib import Path, PurePosixPath
from typing import Final

from ztransport._broker.throttle import Throttle

MESSAGE_OVERHEAD: Final = 64
"""The bytes that a message costs beyond its payload: object header, alignment and list slot."""

PARTITION_BYTES: Final = 8 << 10
"""The bytes that an empty partition costs."""

_PADDING: Final = bytes(512)
"""Makes an object too large for Python's own allocator."""

_SIZES: Final = Path("/proc/self/statm")
_PAGE_BYTES: Final = resource.getpagesize()

_LIMITS_SECONDS: Final = 0.25
"""How often a growing process reads its limits again, because a container can be resized."""

_LIMIT_FILES: Final = {
    # Above `memory.high`, the kernel throttles the process until it is as good as frozen.
    "cgroup2": ("memory.max", "memory.high"),
    "cgroup": ("memory.limit_in_bytes",),
}

_PAUSES_SHARE_MAX: Final = 0.05
"""The share of the time for which compactions may block the event loop, in the long run."""

_PAUSES_BURST_SECONDS: Final = 0.25
"""How much time for compactions is saved up, so that a sudden shortage need not wait."""


class Headroom:
    """Measures by how many bytes this process can grow."""

    def __init__(self) -> None:
        self._resident_max, self._data_max = _resident_limit(), _data_limit()
        self._resident = self._data = self._mapped = self._shared = 0
        self._rereads = Throttle(_LIMITS_SECONDS)
        self.on_resized: Callable[[], object] = lambda: None
        """Called when `read` finds that a limit has changed."""

    def read(self) -> int:
        """Return the headroom, or its last value if the process's size cannot be read."""
        before = self._headroom
        self._read_size()
        # A process that has just outgrown a limit has probably been given a higher one.
        if self._rereads.allows() or self._headroom < 0 <= before:
            self._read_limits()
        return self._headroom

    @property
    def _headroom(self) -> int:
        return min(self._resident_max - self._resident, self._data_max - self._data)

    def _read_size(self) -> None:
        if pages := _read(_SIZES).split():
            _, resident, mapped, _, _, self._data, _ = (int(count) * _PAGE_BYTES for count in pages)
            # The kernel can drop the pages of mapped files, but not those of shared memory. Only
            # a file that is slower to read tells them apart.
            if mapped != self._mapped:
                self._mapped = mapped
                self._shared = (_field(_SIZES.with_name("status"), "RssShmem:") or 0) << 10
            self._resident = resident - mapped + self._shared

    def _read_limits(self) -> None:
        limits = _resident_limit(), _data_limit()
        if limits != (self._resident_max, self._data_max):
            self._resident_max, self._data_max = limits
            self.on_resized()

    @property
    def lacks_address_space(self) -> bool:
        """Whether the process had mapped over half of its ``RLIMIT_DATA`` at the last `read`."""
        return 2 * self._data > self._data_max


class Pauses:
    """A token bucket for the time of compactions, which a full broker would run back to back."""

    def __init__(self) -> None:
        self._repaid_at = time.monotonic()

    def allow(self) -> bool:
        """Return whether another compaction may run now."""
        return (self._repaid_at - time.monotonic()) * _PAUSES_SHARE_MAX < _PAUSES_BURST_SECONDS

    @contextmanager
    def charged(self) -> Iterator[None]:
        """Charge the block's CPU time, which other processes cannot inflate."""
        began = time.thread_time()
        yield
        cost = (time.thread_time() - began) / _PAUSES_SHARE_MAX
        self._repaid_at = max(self._repaid_at, time.monotonic()) + cost


def on_heap(message: bytes) -> bytes:
    """Return an equal message that is allocated by ``malloc``, even if it is small.

    The heap's free memory still counts towards ``RLIMIT_DATA``, and Python maps new arenas for
    small objects instead of reusing it. An object that has shrunk stays in the heap.
    """
    if len(message) >= len(_PADDING):
        return message
    buffer = BytesIO(b"".join((message, _PADDING)))
    buffer.truncate(len(message))
    return buffer.getvalue()


def compact(queues: Iterable[MutableSequence[bytes]]) -> None:
    """Reallocate the messages of ``queues`` side by side, and return free memory to the kernel.

    Python frees small objects only in arenas of 1 MiB, so a few unread messages can pin all the
    memory of a backlog that arrived with them. All are freed before any is allocated again, or the
    copies would fill the gaps of the same arenas.
    """
    with ExitStack() as stack:
        for queue in queues:
            stack.callback(_refill, queue, marshal.dumps(list(queue)))
            queue.clear()
    trim()


def trim() -> None:
    """Return the heap's free pages to the kernel. Until then they count as used."""
    # Python can be built without ctypes, and only glibc has this function, or needs it.
    with suppress(ImportError, AttributeError, OSError):
        import ctypes

        ctypes.CDLL(None).malloc_trim(ctypes.c_size_t(0))


def _refill(queue: MutableSequence[bytes], packed: bytes) -> None:
    queue.extend(marshal.loads(packed))  # noqa: S302


def queues_limit() -> int:
    """Return three quarters of the memory that this process may use."""
    return min(_resident_limit(), _data_limit()) * 3 // 4


def _resident_limit() -> int:
    limits = [os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE"), *cgroup_limits()]
    return min((limit for limit in limits if limit > 0), default=sys.maxsize)


def _data_limit() -> int:
    limit = resource.getrlimit(resource.RLIMIT_DATA)[0]
    return limit if limit > 0 else sys.maxsize


def cgroup_limits(process: Path = Path("/proc/self")) -> Iterator[int]:
    """Yield the memory limits of a process's cgroup and of its visible ancestors, v1 or v2."""
    groups = _groups(process)
    for line in _read(process / "mountinfo").splitlines():
        mount, _, filesystem = line.partition(" - ")
        if (kind := filesystem.partition(" ")[0]) in groups:
            root, directory = (path.replace(r"\040", " ") for path in mount.split(" ")[3:5])
            # In a container, the mount's root is often the group itself.
            group = groups[kind]
            below = group.relative_to(root) if group.is_relative_to(root) else PurePosixPath()
            yield from _limits_of(directory, below, kind)


def _limits_of(mount: str, group: PurePosixPath, kind: str) -> Iterator[int]:
    # Version 1 reports the least limit of all ancestors, even of those that a container cannot see.
    statistics = Path(mount, group, "memory.stat")
    if kind == "cgroup" and (least := _field(statistics, "hierarchical_memory_limit")):
        yield least
    for ancestor in (group, *group.parents):
        texts = (_read(Path(mount, ancestor, name)) for name in _LIMIT_FILES[kind])
        yield from (int(text) for text in texts if text.isdecimal())


def _groups(process: Path) -> dict[str, PurePosixPath]:
    """Return the cgroups that can limit a process's memory, by the type of their file system."""
    groups = {}
    for line in _read(process / "cgroup").splitlines():
        controllers, _, path = line.partition(":")[2].partition(":")
        if not controllers or "memory" in controllers.split(","):
            groups["cgroup" if controllers else "cgroup2"] = PurePosixPath(path)
    return groups


def _field(path: Path, name: str) -> int | None:
    """Return the number that follows ``name`` at the start of a line."""
    found = re.search(rf"^{name}\s+(\d+)", _read(path), re.MULTILINE)
    return int(found[1]) if found else None


def _read(path: Path) -> str:
    try:
        return os.fsdecode(path.read_bytes()).strip()
    except OSError:
        return ""
