"""A cache of each job's type and tenant, which calls such as ``CompleteJob`` do not carry."""

from __future__ import annotations

import sys
from collections import OrderedDict
from typing import Final, NamedTuple

ACTIVE_MAX: Final = 131_072
"""Limit of the cached activated jobs; the oldest is evicted first."""

ENDED_MAX: Final = 4_096
"""Limit of the completed or failed jobs that stay cached, so that a repeated call for one gets
Zeebe's ``NOT_FOUND`` instead of being denied as a job of unknown type.
"""

SHARING_MAX: Final = 16
"""Limit of the further jobs that are cached under one job key. Zeebe's physical tenants number
their jobs separately, so their keys can collide.
"""


class Job(NamedTuple):
    """The attributes of a Zeebe job that access rules match."""

    type: str
    tenants: tuple[str, ...] = ()
    """The job's tenant as a tuple of one; empty if it is unknown."""
    physical_tenant: str = ""


class KnownJobs:
    """A cache of the type and tenant of each job that this process has delivered or looked up.

    Zeebe's physical tenants number their jobs separately, so one key may have a job in each.
    """

    def __init__(self) -> None:
        self._active: OrderedDict[int, tuple[Job, ...]] = OrderedDict()
        self._ended: OrderedDict[int, tuple[Job, ...]] = OrderedDict()

    def get(self, key: int, physical_tenant: str = "") -> Job | None:
        """Return the cached job with this key and physical tenant; `None` for an unknown key.

        If the key is known only in another physical tenant, that job is returned. Older gateways
        ignore the header that names one, so a made-up value must not turn a known job into an
        unknown one.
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
            old for old in self._active.pop(key, ()) if old.physical_tenant != physical_tenant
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
