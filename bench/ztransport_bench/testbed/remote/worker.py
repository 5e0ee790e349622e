"""The Dask worker's side of a run: an `Agent` that lives while the client renews its lease."""

from __future__ import annotations

import asyncio
import hashlib
import logging
import threading
from importlib import metadata
from pathlib import Path
from typing import Any

from ztransport_bench.host import processes
from ztransport_bench.testbed.agent import Agent
from ztransport_bench.testbed.hosts import HostLost

__all__ = ["LEASE_S", "begin", "call", "end", "renew", "version"]

LEASE_S = 6.0


class _Lease:
    """Terminates an agent's processes if the client does not renew within `LEASE_S`."""

    def __init__(self, run: str, agent: Agent) -> None:
        self.agent = agent
        self.renewed = threading.Event()
        self.is_over = False
        self.watcher = threading.Thread(target=self._watch, args=(run,), daemon=True)

    def _watch(self, run: str) -> None:
        while self.renewed.wait(LEASE_S) and not self.is_over:
            self.renewed.clear()
        self.is_over = True
        del _leases[run]
        # Kill through the reaper process, which also catches a child that another thread is
        # starting right now.
        if not _leases:
            processes.reap()
        self.agent.close()


_leases: dict[str, _Lease] = {}


def version() -> str:
    """The versions of both packages, and a hash of the code that the client and workers share."""
    digest = hashlib.sha256()
    for file in sorted(Path(__file__).parents[2].rglob("*.py")):
        digest.update(file.read_bytes())
    versions = "/".join(dict.fromkeys(map(metadata.version, ("ztransport", "ztransport-bench"))))
    return f"{versions} ({digest.hexdigest()[:8]})"


def begin(run: str, name: str, host: str, first_port: int) -> None:
    """Create the `Agent` that manages a run's processes on this worker, and start its lease."""
    logging.getLogger("distributed.worker").addFilter(_is_not_of_a_run)
    lease = _Lease(run, Agent(name, host, first_port))
    _leases[run] = lease
    lease.watcher.start()


def _is_not_of_a_run(record: logging.LogRecord) -> bool:
    """Drop the line that Dask logs for each of our remote calls.

    Thousands of them would fill the pipe, and block a worker whose log nobody reads.
    """
    is_call = str(record.msg).startswith("Run out-of-band function")
    return not (is_call and record.args in ((call.__name__,), (renew.__name__,)))


def renew(run: str) -> None:
    """Extend a run's lease, so that this worker keeps the run's processes alive."""
    if lease := _leases.get(run):
        lease.renewed.set()


async def end(run: str) -> None:
    """End a run's lease now, and wait until its processes are gone."""
    if lease := _leases.get(run):
        lease.is_over = True
        lease.renewed.set()
        await asyncio.to_thread(lease.watcher.join)


async def call(run: str, method: str, args: Any, kwargs: Any) -> Any:
    """Call a method of a run's agent in a thread. A BenchError is returned, not raised."""
    if (lease := _leases.get(run)) is None:
        return HostLost(f"the client was silent for {LEASE_S:.0f} s, so its processes were ended")
    try:
        return await asyncio.to_thread(getattr(lease.agent, method), *args, **kwargs)
    except processes.BenchError as error:
        return error
    finally:
        if lease.is_over:
            lease.agent.close()
