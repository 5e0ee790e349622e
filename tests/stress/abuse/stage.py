"""Starts and stops the processes of an attack: servers, clients, flooders and cluster members."""

from __future__ import annotations

import json
import signal
import sys
import time
from collections import Counter
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any, Self, TypeVar

import psutil

from tests.abuse.raw import HOST, Target
from tests.stress.abuse import client, member, server
from ztransport import certs
from ztransport_bench.host import environment
from ztransport_bench.host.processes import Role

SERVER_CORE = 0
ATTACKER_CORE = 1
# The well-behaved control client shares the server's core, so that its latency shows the server's
# delays and not competition with the attackers for a CPU.
CONTROL_CORE = SERVER_CORE
CONTROL_INTERVAL_S = 0.005
END_S_MAX = 10.0


class Child(Role):
    """A child process that speaks JSON lines, and that a test can signal and inspect."""

    def send(self, number: signal.Signals) -> None:
        self._process.send_signal(number)

    def take_window(self) -> Any:
        """Return this client's call count, latency and errors since the previous call of this."""
        return self.ask("window")

    def is_alive(self) -> bool:
        return self._process.poll() is None

    def descriptors(self) -> int:
        """Count the file descriptors that the process has open."""
        return psutil.Process(self.pid).num_fds()

    def stderr(self) -> str:
        """Return everything that the process has written to standard error."""
        return self.errors.read_text()


class MemberChild(Child):
    """A cluster member process, with the address that it listens on."""

    def __init__(self, name: str, command: list[str], errors: Path) -> None:
        super().__init__(name, command, errors)
        self.address: str = self.answer()["address"]


AnyChild = TypeVar("AnyChild", bound=Child)


class Server(Child):
    """The server process, with a `Target` for each of its listeners."""

    def __init__(self, command: list[str], errors: Path, trust: Path) -> None:
        super().__init__("server", command, errors)
        addresses = self.answer()
        self.tls, self.mutual, self.zeebe = (
            Target(addresses[name], server.CLUSTER, trust) for name in ("tls", "mutual", "zeebe")
        )
        self.plain, self.zeebe_plain, self.permissive = (
            Target(addresses[name], server.CLUSTER)
            for name in ("plain", "zeebe_plain", "permissive")
        )

    def status(self) -> Any:
        """Return the server's current connection, handler and task counts."""
        return self.ask("status")

    def closed(self) -> Counter[str]:
        """Count the connections that the server has closed, by reason."""
        return Counter(self.status()["closed"])

    def stop(self) -> tuple[float, int | None]:
        """Shut the server down gracefully. Return the seconds that it took, and its exit code."""
        begin = time.monotonic()
        self.tell("stop")
        code = self.wait(END_S_MAX)
        return time.monotonic() - begin, code


@dataclass(frozen=True, slots=True)
class Control:
    """The load of the well-behaved client: concurrent callers, and each one's call interval."""

    callers: int = 1
    interval_s: float | None = CONTROL_INTERVAL_S


class Stage:
    """Starts child processes with certificates of one CA, and stops them when its block ends."""

    def __init__(self, directory: Path) -> None:
        self._children: list[Child] = []
        self._files = 0
        self.directory = directory
        self.authority = certs.create_authority("ztransport abuse")
        self.leaf = self.authority.issue([HOST, "localhost"])
        self._chain, self._key = self.leaf.write(directory, "server")
        self.trust = directory / "trust.pem"
        self.trust.write_bytes(self.authority.certificate_pem)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.end_children()

    def end_children(self) -> None:
        """Stop every child process that still runs."""
        while self._children:
            child = self._children.pop()
            child.send(signal.SIGCONT)  # a frozen process cannot exit
            child.close()

    def outputs(self) -> dict[str, bytes]:
        """Return the standard error and log of every process started so far, by file name."""
        kept = (*self.directory.glob("*.err"), *self.directory.glob("*.log"))
        return {path.name: path.read_bytes() for path in kept}

    def server(
        self,
        descriptors_max: int | None = None,
        port: int = 0,
        hello_timeout_ms: int | None = None,
    ) -> Server:
        """Start a server process and wait until it listens."""
        setup = server.Setup(
            chain=str(self._chain),
            key=str(self._key),
            log=str(self._new_file("server", ".log")),
            core=SERVER_CORE,
            descriptors_max=descriptors_max,
            port=port,
            hello_timeout_ms=hello_timeout_ms,
        )
        command = [sys.executable, "-m", "tests.stress.abuse.server", json.dumps(asdict(setup))]
        return self._keep(Server(command, self._new_file("server", ".err"), self.trust))

    def control(self, of: Server, how: Control, core: int = CONTROL_CORE) -> Child:
        """Start the well-behaved client that keeps calling the server ``of`` during an attack."""
        setup = self.client_setup(of, core)
        return self.client(
            "control", replace(setup, callers=how.callers, interval_s=how.interval_s)
        )

    def client_setup(self, of: Server, core: int = ATTACKER_CORE) -> client.Setup:
        """Return the arguments for a well-behaved client of a server's TLS node."""
        return client.Setup(of.tls.address, of.tls.cluster, str(of.tls.trust), core)

    def client(self, role: str, setup: client.Setup) -> Child:
        """Start a `tests.stress.abuse.client` process in this role, and wait until it is ready."""
        command = [
            sys.executable,
            "-m",
            "tests.stress.abuse.client",
            role,
            json.dumps(asdict(setup)),
        ]
        child = self._keep(Child(role, command, self._new_file(role, ".err")))
        child.answer()
        return child

    def member(self, name: str, seeds: list[str]) -> MemberChild:
        """Start a member of a cluster on the server's core."""
        setup = member.Setup(name, seeds, SERVER_CORE)
        command = [sys.executable, "-m", "tests.stress.abuse.member", json.dumps(asdict(setup))]
        return self._keep(MemberChild(name, command, self._new_file("member", ".err")))

    def flood(self, target: Target, seconds: float) -> Child:
        """Start a client that floods with handshakes, and prints its counts when it is done."""
        arguments = [target.address, target.cluster, str(target.trust)]
        command = [sys.executable, "-m", "tests.stress.abuse.flood", *arguments]
        command += [str(ATTACKER_CORE), str(seconds)]
        return self._keep(Child("flood", command, self._new_file("flood", ".err")))

    def _keep(self, child: AnyChild) -> AnyChild:
        self._children.append(child)
        return child

    def _new_file(self, name: str, suffix: str) -> Path:
        self._files += 1
        path = self.directory / f"{name}-{self._files}{suffix}"
        path.touch()
        return path


def cpu_s(child: Child) -> float:
    """Return the CPU seconds that a process has used."""
    return environment.cpu_ns(child.pid) / 1e9
