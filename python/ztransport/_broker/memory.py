"""The memory that all queues of a broker may use together."""

from __future__ import annotations

import os
import resource
import sys
from collections.abc import Callable, Iterator
from pathlib import Path, PurePosixPath
from typing import Final

MESSAGE_OVERHEAD: Final = 64
"""The bytes that a message costs beyond its payload: object header, alignment and list slot."""

REVIEW_BYTES: Final = 4 << 20

_LIMIT_FILES: Final = {"cgroup2": "memory.max", "cgroup": "memory.limit_in_bytes"}


class Budget:
    """Counts the bytes of queues and histories, which update its fields themselves for speed.

    ``reclaim`` frees some memory, or returns `False`. ``review`` is due when `until_review` bytes
    have been queued.
    """

    __slots__ = ("free", "limit", "reclaim", "refused", "review", "until_review")

    def __init__(
        self,
        limit: int = sys.maxsize,
        reclaim: Callable[[], bool] = lambda: False,
        review: Callable[[], None] = lambda: None,
    ) -> None:
        self.limit = self.free = limit
        self.reclaim, self.review = reclaim, review
        self.until_review = REVIEW_BYTES
        self.refused = 0
        """The cost of the last message that was refused."""

    @property
    def is_exhausted(self) -> bool:
        """Whether the last message that was refused would still not fit."""
        return self.free < self.refused

    def make_room(self, cost: int, pending: int) -> bool:
        """Reclaim memory for a message behind ``pending`` bytes. Return whether it fits."""
        if cost > self.limit:
            return False
        while pending + cost > self.free:
            if not self.reclaim():
                self.refused = cost
                return False
        return True


def queues_limit() -> int:
    """Return three quarters of the memory that this process may use."""
    limits = [os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE"), *cgroup_limits()]
    limits.append(resource.getrlimit(resource.RLIMIT_DATA)[0])
    return min((limit for limit in limits if limit > 0), default=sys.maxsize) * 3 // 4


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
