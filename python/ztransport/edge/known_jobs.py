"""A cache of each job's type and tenant, which calls such as ``CompleteJob`` do not carry."""

from __future__ import annotations

import sys
from collections import OrderedDict
from typing import Final, NamedTuple

ACTIVE_MAX: Final = 131_072
"""Limit of the cached activated jobs; the oldest is evicted first."""

ENDED_MAX: Final = 4_096
"""Limit of the cached ended jobs, for which a repeated call gets ``NOT_FOUND``, not a denial."""

SHARING_MAX: Final = 16
"""Limit of the jobs of other physical tenants that are cached under the same key."""


class Job(NamedTuple):
    """The attributes of a Zeebe job that access rules match."""

    type: str
    tenants: tuple[str, ...] = ()
    """The job's tenant as a tuple of one; empty if it is unknown."""
    physical_tenant: str = ""


class KnownJobs:
    """The jobs that have passed through this process.

    Physical tenants count their keys separately, so a key may have a job in each.
    """

    def __init__(self) -> None:
        self._active: OrderedDict[int, tuple[Job, ...]] = OrderedDict()
        self._ended: OrderedDict[int, tuple[Job, ...]] = OrderedDict()

    def get(self, key: int, physical_tenant: str = "") -> Job | None:
        """Return a job, if it is known.

        Failing that, return the job of another physical tenant. Older gateways ignore the header,
        so a made-up value must not turn a known job into an unknown one.
        """
        jobs = self._active.get(key, ()) + self._ended.get(key, ())
        for job in jobs:
            if job.physical_tenant == physical_tenant:
                return job
        return jobs[0] if jobs else None

    def learn(self, key: int, job_type: str, tenant: str = "", physical_tenant: str = "") -> Job:
        """Cache a job, replacing any with the same key and physical tenant."""
        job = Job(sys.intern(job_type), (sys.intern(tenant),) if tenant else (), physical_tenant)
        others = [
            one for one in self._active.pop(key, ()) if one.physical_tenant != physical_tenant
        ]
        self._active[key] = (job, *others[:SHARING_MAX])
        if len(self._active) > ACTIVE_MAX:
            self._active.popitem(last=False)
        return job

    def end(self, key: int) -> None:
        """Move a job to the cache of ended jobs, unless several physical tenants share its key."""
        if len(self._active.get(key, ())) == 1:
            self._ended[key] = self._active.pop(key)
            if len(self._ended) > ENDED_MAX:
                self._ended.popitem(last=False)

    def clear(self) -> None:
        """Forget all jobs, because their server may have restarted and may reuse their keys."""
        self._active.clear()
        self._ended.clear()
