"""The processes of a run on one host.

A local run has one agent, in the runner's process. Across machines each Dask worker has one, so
every argument and result here can be pickled, and every clock is read where it ticks.
"""

from __future__ import annotations

import os
import pickle
import sys
from collections.abc import Mapping
from contextlib import ExitStack
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any

from ztransport_bench import proxies
from ztransport_bench.host import cpu, environment, tls_settings
from ztransport_bench.host.placement import placement, spare_core
from ztransport_bench.host.processes import (
    LOOPBACK,
    BenchError,
    HandlerError,
    Role,
    needing_room,
    scratch_folder,
)
from ztransport_bench.plan.settings import TIMESTAMP_BYTES
from ztransport_bench.plan.variants import Variant
from ztransport_bench.plan.workloads import Workload
from ztransport_bench.proxies import KINDS, Ports, Tool, relay
from ztransport_bench.run import server
from ztransport_bench.run.driver import CLUSTER, Asked, Generator, Result
from ztransport_bench.run.stack import NETWORK, Endpoint, Site, Stack
from ztransport_bench.run.tap import capture

__all__ = ["Agent", "Checked"]

CHECK_S_MAX = 45.0
CAPTURE_S = 0.05
# A second connection could resume the session of the first.
CAPTURED = Workload(
    name="capture", title="", pattern="request", payload_bytes=65_536, connections=2
)


@dataclass(frozen=True, slots=True)
class Checked:
    """A handler's event loop, the time of a call, and how much of it excludes other calls."""

    loop: str
    seconds: float
    busy_s: float


class Agent:
    """Starts, measures and ends processes. Its methods raise BenchError.

    `host` is the address that other hosts dial. Only what they need listens there.
    """

    def __init__(self, name: str = "localhost", host: str = LOOPBACK, first_port: int = 0) -> None:
        self.name, self._host, self._first_port = name, host, first_port
        self.stacks: dict[str, Stack] = {}
        self._generator: Generator | None = None
        self._ends = ExitStack()
        self._job: server.Job | None = None

    @cached_property
    def _proxies(self) -> tuple[dict[str, Tool], dict[str, str]]:
        return proxies.found()

    def proxies(self) -> tuple[dict[str, Tool], dict[str, str]]:
        """The proxies of this host, and the reason for each that is missing."""
        return self._proxies

    def describe(self) -> dict[str, Any]:
        """What a figure of this host depends on."""
        return {"environment": environment.collect(), "placement": placement()}

    def open(self, pems: dict[str, bytes], cipher_suite: str, work: Workload | None) -> None:
        """Write the run's certificates, and the payload and handler of the user's workload."""
        self._folder = self._ends.enter_context(scratch_folder("bench"))
        with needing_room(self._folder):
            self.files = tls_settings.write(self._folder, pems, cipher_suite)
            if work is not None and work.payload is not None:
                (self._folder / "payload").write_bytes(work.payload)
            self._job = self._job_of(work) if work else None
        self.reset()

    def _job_of(self, work: Workload) -> server.Job | None:
        if (handler := work.handler) is None:
            return None
        if handler.source is not None:  # for a host that lacks the module
            (shipped := self._folder / "handler").mkdir()
            (shipped / f"{handler.module}.py").write_bytes(handler.source)
            handler = replace(handler, paths=(*handler.paths, str(shipped)))
        if work.payload is None:
            return server.Job(handler, os.urandom(work.payload_bytes), work.pattern == "publish", 0)
        return server.Job(handler, work.payload, work.pattern == "publish", TIMESTAMP_BYTES)

    def close(self) -> None:
        """End all processes and remove the files."""
        with self._ends:
            self._stop_all()

    def reset(self) -> None:
        """End all processes."""
        self._stop_all()
        job = None if self._job is None else self._folder / "job"
        if job is not None:
            with needing_room(self._folder):
                job.write_bytes(pickle.dumps(self._job))
        cores = {**placement(), NETWORK: spare_core()}
        self._site = Site(self.files, self._folder, cores, Ports(self._first_port), job)

    def _stop_all(self) -> None:
        with ExitStack() as ends:
            for stack in self.stacks.values():
                ends.callback(stack.close)
            if self._generator is not None:
                ends.callback(self._generator.close)
            self.stacks, self._generator = {}, None

    def check_handler(self) -> Checked:
        """Call the handler a few times, and choose its event loop. Raises HandlerError too."""
        assert self._job is not None  # the session has seen that there is a handler
        command = [sys.executable, "-m", server.__name__, str(self._site.job), "--check"]
        title = f"--handler {self._job.handler.name}"
        program = Role(title, [*command, "--cluster", CLUSTER], self._folder / "check.log")
        try:
            said = program.answer(CHECK_S_MAX)
        finally:
            program.close()
            self.raise_handler_failure()
        if "error" in said:
            raise BenchError(said["error"])
        self._job = replace(self._job, handler=replace(self._job.handler, loop=said["loop"]))
        return Checked(**said)

    def raise_handler_failure(self) -> None:
        """Raise HandlerError if the handler has raised in any server of this host."""
        if self._job and self._site.job and (file := server.failure_file(self._site.job)).exists():
            trace = file.read_text(encoding="utf-8").rstrip()
            raise HandlerError(f"--handler {self._job.handler.name} failed: {trace}")

    def _stack(self, variant: Variant) -> Stack:
        return self.stacks.setdefault(variant.name, Stack(variant))

    def start_server(
        self, variant: Variant, role: str, broker: Endpoint | None, *, public: bool
    ) -> Endpoint:
        """Start a broker, or a gateway in front of one."""
        host = self._host if public else LOOPBACK
        with needing_room(self._folder):
            return self._stack(variant).start_server(self._site, role, host, broker)

    def start_proxy(
        self, variant: Variant, role: str, upstreams: Mapping[str, Endpoint], *, public: bool
    ) -> dict[str, Endpoint]:
        """Start the variant's proxy in front of each entry."""
        name, host = str(variant.proxy), self._host if public else LOOPBACK
        program = KINDS[name], self._proxies[0].get(name) or KINDS[name].find()
        with needing_room(self._folder):
            return self._stack(variant).start_proxy(self._site, role, program, host, upstreams)

    def start_delay(
        self, variant: Variant, upstreams: Mapping[str, Endpoint], rtt_s: float
    ) -> dict[str, Endpoint]:
        """Start a relay that adds a round-trip time."""
        program = relay.delaying(rtt_s), relay.find()
        with needing_room(self._folder):
            return self._stack(variant).start_proxy(
                self._site, NETWORK, program, LOOPBACK, upstreams
            )

    def aim(self, variant: Variant, entries: Mapping[str, Endpoint]) -> None:
        """Say what this host's generator dials for a variant."""
        stack = self._stack(variant)
        for entry, (stack.host, port) in entries.items():
            stack.entries[entry] = port

    def stop(self, variant: Variant) -> None:
        """End a variant's processes."""
        if stack := self.stacks.pop(variant.name, None):
            stack.close()

    def ended(self, variant: Variant) -> str | None:
        """Which of a variant's processes has ended, if any."""
        return self._stack(variant).ended

    def start_generator(self) -> None:
        """Start the load generator, in place of an earlier one."""
        if self._generator is not None:
            self._generator.close()
        with needing_room(self._folder):
            self._generator = Generator(self._folder, self._site.placement["generator"])

    @property
    def generator(self) -> Generator:
        """The running load generator."""
        assert self._generator is not None  # the session starts it first
        return self._generator

    def prepare(self, asked: Asked) -> None:
        """See `Generator.prepare`."""
        stack = self._stack(asked.variant)
        line = asked.line(stack.entries[asked.work.via], self.files, stack.host)
        if asked.work.payload is not None:
            line["payload_file"] = str(self._folder / "payload")
        self.generator.prepare(line)

    def wait_ready(self) -> None:
        """See `Generator.wait_ready`."""
        self.generator.wait_ready()

    def go(self) -> None:
        """See `Generator.go`."""
        self.generator.go()

    def result(self) -> Result:
        """See `Generator.result`."""
        return self.generator.result()

    def read(self, variant: Variant, entry: str) -> cpu.Reading | None:
        """The clocks of this host's part in a window; None if it has no part."""
        pids = self._stack(variant).pids_of(entry)
        if self._generator is not None:
            pids["generator"] = [self._generator.role.pid]
        return cpu.read(pids, {self._site.placement[role] for role in pids}) if pids else None

    def capture(self, variant: Variant) -> dict[str, object]:
        """Send through a variant's encrypted hop, and return what was on its wire."""
        stack = self._stack(variant)
        peer = stack.peer or Endpoint(stack.host, next(iter(stack.entries.values())))
        listened = stack.spare.upstream_port if stack.spare else 0
        with capture.tapped(peer.port, listened, peer.host) as tap:
            port = stack.spare.port if stack.spare else tap.port
            self.generator.prepare(
                Asked(variant, CAPTURED, None, CAPTURE_S, 0.0).line(port, self.files)
            )
            self.wait_ready()
            self.go()
            self.result()
            return tap.found()
