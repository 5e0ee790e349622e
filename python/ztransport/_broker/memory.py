"""The memory of this process: its limits, its size, and returning what is unused."""

from __future__ import annotations

import marshal
import os
import resource
import sys
from collections.abc import Iterable, Iterator, MutableSequence
from contextlib import ExitStack, suppress
from io import BytesIO
from pathlib import Path, PurePosixPath
from typing import Final

from ztransport._broker.reports import Throttle

MESSAGE_OVERHEAD: Final = 64
"""The bytes that a message costs beyond its payload: object header, alignment and list slot."""

_PADDING: Final = bytes(512)
"""Makes an object too large for Python's own allocator."""

_SIZES: Final = Path("/proc/self/statm")
_PAGE_BYTES: Final = resource.getpagesize()

_LIMITS_SECONDS: Final = 1.0
"""How often a process that is short of memory reads its limits again."""

_LIMIT_FILES: Final = {"cgroup2": "memory.max", "cgroup": "memory.limit_in_bytes"}


class Headroom:
    """Measures by how many bytes this process can grow."""

    def __init__(self) -> None:
        self._resident_max, self._data_max = _resident_limit(), _data_limit()
        self._resident = self._data = 0
        self._rereads = Throttle(_LIMITS_SECONDS)

    def read(self) -> int:
        """Return the headroom, or its last value if the process's size cannot be read."""
        if pages := _read(_SIZES).split():
            _, resident, of_files, _, _, data, _ = (int(one) * _PAGE_BYTES for one in pages)
            self._resident, self._data = resident - of_files, data
            # A running container can be resized, and its program may then outgrow the old limit.
            is_short = self.lacks_address_space or 2 * self._resident > self._resident_max
            if is_short and self._rereads.allows():
                self._resident_max, self._data_max = _resident_limit(), _data_limit()
        return min(self._resident_max - self._resident, self._data_max - self._data)

    @property
    def lacks_address_space(self) -> bool:
        """Whether the process had mapped over half of its ``RLIMIT_DATA`` at the last `read`."""
        return 2 * self._data > self._data_max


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
            root, directory = (one.replace(r"\040", " ") for one in mount.split(" ")[3:5])
            # In a container, the mount's root is often the group itself.
            group = groups[kind]
            below = group.relative_to(root) if group.is_relative_to(root) else PurePosixPath()
            texts = (_read(Path(directory, x, _LIMIT_FILES[kind])) for x in (below, *below.parents))
            yield from (int(text) for text in texts if text.isdecimal())


def _groups(process: Path) -> dict[str, PurePosixPath]:
    """Return the cgroups that can limit a process's memory, by the type of their file system."""
    groups = {}
    for line in _read(process / "cgroup").splitlines():
        controllers, _, path = line.partition(":")[2].partition(":")
        if not controllers or "memory" in controllers.split(","):
            groups["cgroup" if controllers else "cgroup2"] = PurePosixPath(path)
    return groups


def _read(path: Path) -> str:
    try:
        return os.fsdecode(path.read_bytes()).strip()
    except OSError:
        return ""
