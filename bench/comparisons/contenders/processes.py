"""Starts each compared transport's server and driver (client) process, and measures them."""

from __future__ import annotations

import json
import os
import sys
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import asdict, dataclass, replace
from pathlib import Path

import psutil

from comparisons.contenders.protocol import (
    EVERY_WORK,
    PING,
    THROUGH_GATEWAY,
    WITH_BROKER,
    WITH_DATABASE,
    WITH_REPLICAS,
    WITH_WAKEUPS,
    Config,
    Sample,
    write_trust,
)
from ztransport import certs
from ztransport_bench.host import environment
from ztransport_bench.host.errors import BenchError
from ztransport_bench.host.placement import placement
from ztransport_bench.host.processes import Role, port_of, scratch_folder, tree_of

ROLE = "comparisons.contenders.role"
FIFO_PRIORITY = 10
TLS = "tls"
PLAIN = "plain"
CROSS = "cross"
SAME = "same"
SPIN = "spin"
SLEEP = "sleep"
PLACEMENTS = {CROSS: None, SLEEP: "sleep", SPIN: "spin", SAME: "sleep"}
"""ztransport's idle strategy for each value of `--placements`; None is its default. Only `SAME`
puts client and server on one core.
"""
SAFE = "-safe"
"""The end of the name of a contender that is ztransport in safe mode."""
OPENSSL_SETTINGS = """\
openssl_conf = library
[library]
ssl_conf = contexts
[contexts]
system_default = every_context
[every_context]
Ciphersuites = TLS_AES_128_GCM_SHA256
"""
"""Gives the users of Python's `ssl` ztransport's cipher suite. OpenSSL prefers the slower AES-256,
and Python cannot choose a TLS 1.3 suite before 3.15.
"""


@dataclass(frozen=True, slots=True)
class Cell:
    """One measured configuration: contender, workload, security and core placement."""

    contender: str
    work: str
    security: str = TLS
    placement: str = CROSS
    protocol: str = "zt/1"
    is_before: bool = False
    """Whether this configuration runs the ztransport of a `--before` checkout."""
    checkout: int = 0
    """Which of several `--before` checkouts that is."""

    def __str__(self) -> str:
        return f"{self.contender} {self.work} {self.security} {self.placement}"


@contextmanager
def open_stage(
    *, realtime: bool = False, before: Sequence[Path] = (), others: Path | None = None
) -> Iterator[Stage]:
    """Yield the `Stage` that owns a comparison's processes, and terminate them afterwards.

    `before` are built checkouts of ztransport, and `others` is the virtual environment of the
    other transports.
    """
    pythons = [python_of(checkout) for checkout in before]
    with scratch_folder("contenders") as folder, ExitStack() as roles:
        yield Stage(folder, roles, realtime=realtime, pythons_before=pythons, others=others)


def python_of(checkout: Path) -> Path:
    """Return the interpreter of a built checkout. Raises BenchError if it has none."""
    python = checkout.resolve() / ".venv/bin/python"
    if not python.exists():
        raise BenchError(f"{checkout} is not a built checkout: run `make build` there first")
    return python


class Stage:
    """Owns a comparison's server and client processes, which are restarted for each repetition."""

    def __init__(
        self,
        folder: Path,
        roles: ExitStack,
        *,
        realtime: bool,
        pythons_before: Sequence[Path],
        others: Path | None,
    ) -> None:
        self.folder = folder
        self.client_core = placement()["generator"]
        self.server_core = placement()["broker"]
        authority = certs.create_authority("ztransport contenders")
        leaf = authority.issue(["127.0.0.1", "localhost"])
        self.secured = write_trust(folder, leaf.chain_pem, leaf.key_pem, authority.certificate_pem)
        self._openssl = folder / "openssl.cnf"
        self._openssl.write_text(OPENSSL_SETTINGS)
        self._roles = roles
        self._realtime = realtime
        self._pythons_before = pythons_before
        self._others = others
        self._round = 0
        self._servers: dict[Cell, Role] = {}
        self._ports: dict[Role, int] = {}
        self._drivers: dict[tuple[str, bool, int, int], Role] = {}

    @contextmanager
    def opened(
        self, cells: Sequence[Cell], number: int
    ) -> Iterator[Callable[[Cell, float], Sample]]:
        """Connect client and server of each configuration in `cells`, for repetition `number`.

        Yields a function that measures one configuration for a given number of seconds.
        """
        if number != self._round:
            # A process's memory layout changes its speed by a few percent, so each repetition
            # starts new processes to sample another layout.
            self._round = number
            self._servers = {}
            self._drivers = {}
            self._roles.close()
        if all(EVERY_WORK[cell.work].window_s is None for cell in cells):
            yield self.measure
            return
        drivers = self._connect(cells)
        last: dict[Cell, Sample] = {}

        def measure(cell: Cell, seconds: float) -> Sample:
            last[cell] = Sample(**drivers[cell].ask(seconds))
            return last[cell]

        yield measure
        for cell, sample in last.items():
            sample.negotiated = drivers[cell].ask(None)["negotiated"]

    def measure(self, cell: Cell, seconds: float) -> Sample:
        """Measure one configuration once, against a new server and on new connections."""
        # Memory growth is only visible in a fresh server, which has no freed memory to reuse.
        with closing(self._start("serve", cell, self._config(cell), self.server_core)) as server:
            driver = self._driver(cell, 0)
            config = replace(self._driver_config(cell, server, driver), seconds=seconds)
            return Sample(**driver.ask(asdict(config)))

    def _connect(self, cells: Sequence[Cell]) -> dict[Cell, Role]:
        """Start and connect a separate client process for each configuration in `cells`.

        All processes are started before the first is awaited, so that they start up in parallel.
        """
        taken: Counter[tuple[str, bool, int]] = Counter()
        pairs = {}
        for cell in cells:
            kind = cell.contender, cell.is_before, cell.checkout
            pairs[cell] = self._server(cell), self._driver(cell, taken[kind])
            taken[kind] += 1
        for cell, (server, driver) in pairs.items():
            driver.ask(asdict(replace(self._driver_config(cell, server, driver), is_paced=True)))
        return {cell: driver for cell, (_, driver) in pairs.items()}

    def _config(self, cell: Cell) -> Config:
        config = self.secured if cell.security == TLS else Config()
        config = replace(config, idle=PLACEMENTS[cell.placement], protocol=cell.protocol)
        cores = {self.server_core}
        if cell.work not in WITH_BROKER:
            cores.add(self.client_core)
        return replace(config, cores=sorted(cores), folder=str(self.folder))

    def _driver_config(self, cell: Cell, server: Role, driver: Role) -> Config:
        """Wait until the server listens, and return the configuration for its client process."""
        servers = [server]
        port = self._port_of(server)
        if cell.work in THROUGH_GATEWAY and cell.contender.startswith("zt-"):
            servers.append(self._server(replace(cell, contender="zt-gateway"), upstream_port=port))
            port = self._port_of(servers[-1])
        if self._realtime:
            for role in (*servers, driver):
                _set_realtime(role.pid)
        pids = [pid for role in servers for pid in tree_of(role.pid)]
        return replace(self._config(cell), port=port, work=cell.work, server_pids=pids)

    def _port_of(self, server: Role) -> int:
        if server not in self._ports:
            self._ports[server] = port_of(server.answer()["address"])
        return self._ports[server]

    def _server(self, cell: Cell, upstream_port: int = 0) -> Role:
        # Workloads share a server unless they need its database, whose socket would be one more for
        # the others to poll. With a wake-up for each request, timers that other workloads leave
        # behind would distort the CPU time. A broker serves only one workload, because the garbage
        # collector of nats-server would scan the messages that JetStream has kept of another.
        if cell.work in WITH_BROKER:
            work = cell.work
        elif cell.work in WITH_DATABASE:
            work = WITH_DATABASE[0]
        elif cell.work in WITH_REPLICAS:
            work = WITH_REPLICAS[0]
        elif cell.work in WITH_WAKEUPS:
            work = WITH_WAKEUPS[0]
        else:
            work = PING
        key = replace(cell, work=work)
        if key not in self._servers:
            config = replace(self._config(cell), port=upstream_port, work=work)
            started = self._start("serve", cell, config, self.server_core)
            self._servers[key] = self._roles.enter_context(closing(started))
        return self._servers[key]

    def _driver(self, cell: Cell, number: int) -> Role:
        key = (cell.contender, cell.is_before, cell.checkout, number)
        core = self.server_core if cell.placement == SAME else self.client_core
        if key not in self._drivers:
            started = self._start("drive", cell, Config(), self.client_core)
            self._drivers[key] = self._roles.enter_context(closing(started))
        environment.pin(self._drivers[key].pid, core)
        return self._drivers[key]

    def _start(self, role: str, cell: Cell, config: Config, core: int) -> Role:
        python = sys.executable
        variables = variables_of(self._others)
        if cell.is_before:
            # Run the earlier checkout's ztransport under this checkout's benchmark code, so that
            # both versions do the same work.
            python = str(self._pythons_before[cell.checkout])
            variables = {"PYTHONPATH": str(self._harness())}
        variables["OPENSSL_CONF"] = str(self._openssl)
        if cell.contender.endswith(SAFE):
            variables["ZTRANSPORT_SAFE_MODE"] = "1"
        command = [python, "-m", ROLE, role, cell.contender, json.dumps(asdict(config))]
        title = f"{cell.contender} ({role})"
        errors = self.folder / f"{cell.contender}-{role}.err"
        return Role(title, command, errors, core=core, variables=variables)

    def _harness(self) -> Path:
        """Return a folder for PYTHONPATH that exposes this package and nothing else."""
        harness = self.folder / "harness"
        if not harness.exists():
            harness.mkdir()
            for package in ("comparisons", "ztransport_bench"):
                (harness / package).symlink_to(Path(__file__).parents[2] / package)
        return harness


def variables_of(others: Path | None) -> dict[str, str]:
    """Return a PYTHONPATH and PATH that put the virtual environment `others` first."""
    if others is None:
        return {}
    folder = others.resolve()
    version = "python{}.{}".format(*sys.version_info)
    first = {"PYTHONPATH": folder / "lib" / version / "site-packages", "PATH": folder / "bin"}
    variables = {}
    for name, path in first.items():
        variables[name] = str(path)
        if inherited := os.environ.get(name):
            variables[name] += os.pathsep + inherited
    return variables


def _set_realtime(pid: int) -> None:
    """Give a process's threads real-time priority, so that others cannot preempt them."""
    try:
        for thread in psutil.Process(pid).threads():
            with suppress(ProcessLookupError):
                os.sched_setscheduler(thread.id, os.SCHED_FIFO, os.sched_param(FIFO_PRIORITY))
    except PermissionError:
        raise BenchError("--realtime needs the right to set priorities: leave it out") from None
