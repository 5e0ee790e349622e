"""The local processes behind a target, whose CPU time counts as its server's.

A `pid` may be a thread's id, and then stands for its whole process. It must name a process that
serves: that process or a descendant needs a TCP socket or a named Unix socket.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import suppress

from ztransport_bench.host.process_tree import ProcessTree
from ztransport_bench.host.processes import is_ending


class Deployment:
    """The processes that a target's `pid` names, and their descendants."""

    def __init__(self, pids: Sequence[int]) -> None:
        self.tree = ProcessTree(*pids)
        self.cores = set[int]()
        """The cores that the processes may run on, and where other programs can disturb them."""
        for pid in self.tree.pids():
            with suppress(OSError):
                self.cores |= os.sched_getaffinity(pid)
        self._roots = set(pids)
        self._watched = set[int]()
        self._ended_roots = set[int]()

    def watch(self) -> None:
        """Note the processes at the beginning of a window."""
        self._watched = self._roots | {pid for pid in self.tree.pids() if not is_ending(pid)}

    def ended(self) -> str | None:
        """Name a process that has ended since `watch`, or one that `pid` names and that is gone."""
        ended = self._ended_roots | set(filter(is_ending, self._watched))
        self._ended_roots = ended & self._roots  # Their ids may be given to other processes.
        return f"a process of the target ended: pid {min(ended)}" if ended else None
