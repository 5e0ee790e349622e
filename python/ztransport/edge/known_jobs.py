"""The types and tenants of jobs, which calls such as ``CompleteJob`` do not carry."""

from __future__ import annotations

import sys
from collections import OrderedDict
from typing import Final, NamedTuple

ACTIVE_MAX: Final = 131_072
"""Activated jobs that are remembered; the oldest is forgotten first."""

ENDED_MAX: Final = 4_096
"""Ended jobs that are remembered, so that a repeated call gets ``NOT_FOUND`` and no denial."""


class Job(NamedTuple):
    """What rules need to know of a job."""

    type: str
    tenants: tuple[str, ...] = ()
    """Its tenant; empty if that is unknown."""


class KnownJobs:
    """The jobs that have passed through this process."""

    def __init__(self) -> None:
        self._active: OrderedDict[int, Job] = OrderedDict()
        self._ended: OrderedDict[int, Job] = OrderedDict()

    def get(self, key: int) -> Job | None:
        """Return a job, if it is known."""
        return self._active.get(key) or self._ended.get(key)

    def learn(self, key: int, job_type: str, tenant: str = "") -> Job:
        """Remember a job, in place of any other with its key."""
        job = self._active[key] = Job(sys.intern(job_type), (sys.intern(tenant),) if tenant else ())
        self._active.move_to_end(key)
        if len(self._active) > ACTIVE_MAX:
            self._active.popitem(last=False)
        return job

    def end(self, key: int) -> None:
        """Note that no worker has a job any more."""
        if (job := self._active.pop(key, None)) is not None:
            self._ended[key] = job
            if len(self._ended) > ENDED_MAX:
                self._ended.popitem(last=False)

    def clear(self) -> None:
        """Forget all jobs: their source may have started again, and reuse its keys."""
        self._active.clear()
        self._ended.clear()
