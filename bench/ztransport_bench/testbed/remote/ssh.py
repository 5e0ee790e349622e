"""Starts a temporary Dask cluster over SSH, with throwaway TLS credentials and no dashboard."""

from __future__ import annotations

import asyncio
import json
import logging
import shlex
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import asyncssh
import dask.config
from distributed import Security, SpecCluster
from distributed.deploy import ssh

from ztransport_bench.host.errors import BenchError
from ztransport_bench.testbed.remote import ssh_session

__all__ = ["cluster"]

START_S_MAX = 60.0
CONFIG = {
    "distributed.scheduler.http.routes": [],
    "distributed.worker.http.routes": [],
    # Reduce a worker's background activity, because it shares cores with the measured processes.
    "distributed.worker.profile.enabled": False,
    "distributed.admin.tick.interval": "1s",
    "distributed.admin.system-monitor.interval": "5s",
}
OPTIONS = {
    "protocol": "tls",
    "port": 0,
    "dashboard": False,
    "dashboard_address": "127.0.0.1:0",
    "preload": [ssh_session.__name__],
}


class _WithCredentials:
    """A mixin for Dask's SSH processes that copies the TLS credentials to the host before starting.

    Dask itself would put them on a command line.
    """

    address: str
    connect_options: dict[str, Any]
    kwargs: dict[str, Any]
    remote_python: str

    def __init__(self, *args: Any, pem: str, faults: list[str], **options: Any) -> None:
        super().__init__(*args, **options)
        self._pem = pem
        self._faults = faults
        self._holder: asyncssh.SSHClientConnection | None = None

    async def start(self) -> None:
        host = self.address
        try:
            async with asyncio.timeout(START_S_MAX):
                await self._install()
                await super().start()  # type: ignore[misc]
        except Exception as error:
            command = shlex.join(["ssh", host])
            remedy = (
                "" if isinstance(error, BenchError) else f"; see that `{command}` works unasked"
            )
            self._faults.append(f"host {host}: {str(error) or 'no answer'}{remedy}")
            raise

    async def _install(self) -> None:
        self._holder = await asyncssh.connect(self.address, **self.connect_options)
        self._process = await self._holder.create_process(
            f"{self.remote_python} -m {ssh_session.__name__}"
        )
        self._process.stdin.write(json.dumps(self._pem) + "\n")
        while not (line := await self._process.stdout.readline()).startswith('{"file"'):
            # Skip any output of the login shell. EOF means that the helper did not start.
            if not line:
                last_error_line = (await self._process.stderr.read()).strip().rpartition("\n")[2]
                raise BenchError(
                    f"{last_error_line}; install the wheels and Dask there, or give --remote-python"
                )
        reply = json.loads(line)
        names = ("tls_ca_file", "tls_scheduler_cert", "tls_worker_cert")
        security = {**dict.fromkeys(names, reply["file"]), "require_encryption": True}
        self.kwargs = {**self.kwargs, "security": security, "host": reply["host"]}

    async def close(self) -> None:
        if self._holder is not None:
            self._holder.close()
        await super().close()  # type: ignore[misc]


class _Scheduler(_WithCredentials, ssh.Scheduler):  # type: ignore[misc]
    pass


class _Worker(_WithCredentials, ssh.Worker):  # type: ignore[misc]
    pass


@contextmanager
def cluster(hosts: Sequence[str], python: str | None) -> Iterator[tuple[str, Any, list[str]]]:
    """Start a worker on each [USER@]HOST and the scheduler on the first. Raises BenchError.

    Yields the scheduler's address, the client's credentials and the workers' names.
    """
    security = Security.temporary()
    faults: list[str] = []
    pem = security.tls_worker_key + security.tls_worker_cert
    common = {"pem": pem, "faults": faults, "remote_python": _quote_python(python)}
    scheduler = {
        "cls": _Scheduler,
        "options": {**common, **_connect_options(hosts[0]), "kwargs": OPTIONS},
    }
    workers: dict[str, Any] = {}
    for host in hosts:
        name = host.rpartition("@")[2]
        if name in workers:
            name += f"-{len(workers) + 1}"
        options = {
            **common,
            **_connect_options(host),
            "worker_class": "distributed.Worker",
            "kwargs": {**OPTIONS, "name": name, "nthreads": 1},
        }
        workers[name] = {"cls": _Worker, "options": options}
    for noisy in ("distributed.deploy", "tornado.application", "asyncio"):
        # Silence Dask's own error logs, because `faults` reports each failure in one line.
        logging.getLogger(noisy).setLevel(logging.CRITICAL)
    try:
        with dask.config.set(CONFIG):
            running = SpecCluster(workers, scheduler, security=security)
    except Exception as error:
        raise BenchError(faults[0] if faults else f"the cluster did not start: {error}") from None
    try:
        if faults:
            raise BenchError(faults[0])
        yield running.scheduler_address, security, list(workers)
    finally:
        running.close()


def _quote_python(python: str | None) -> str:
    """Quote an interpreter's path for the remote shell, which may expand a leading tilde."""
    path = python or sys.executable
    return f"~/{shlex.quote(path[2:])}" if path.startswith("~/") else shlex.quote(path)


def _connect_options(host: str) -> dict[str, Any]:
    user, _, name = host.rpartition("@")
    options: dict[str, object] = {"connect_timeout": 15}
    if user:
        options["username"] = user
    return {"address": name, "connect_options": options}
