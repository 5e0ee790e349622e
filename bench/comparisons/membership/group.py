"""Starts, commands and kills a group of member processes, and collects their events."""

from __future__ import annotations

import base64
import json
import secrets
import selectors
import signal
import time
from collections.abc import Callable
from dataclasses import asdict, dataclass
from pathlib import Path
from types import TracebackType
from typing import Self

from comparisons.membership.talk import Spec
from ztransport_bench.host.errors import BenchError
from ztransport_bench.host.processes import Role

FIRST_PORT = 20_000
SEEDS = 3
PACKAGES = Path(__file__).parents[2]
"""The PYTHONPATH through which kinship's environment finds this package."""
START_SECONDS_MAX = 150.0
# ztransport and kinship both get member names of sixteen bytes, so that their traffic is
# comparable.
NAME = "member-{:09d}"


@dataclass(frozen=True, slots=True)
class Fact:
    """A timestamped event that the member `observer` reported, such as another's failure."""

    observer: str
    fact: str
    member: str
    at: float


class Process(Role):
    """One member's process."""

    def __init__(self, command: list[str], spec: Spec, errors: Path) -> None:
        whole = [*command, json.dumps(asdict(spec))]
        super().__init__(spec.name, whole, errors, variables={"PYTHONPATH": str(PACKAGES)})
        self.name = spec.name
        self.running = True  # until the member is killed or told to leave

    def leave(self) -> None:
        """Command the member to leave the group gracefully and exit."""
        self.running = False
        self.say("leave")

    def kill(self) -> float:
        """Send SIGKILL, and return the `time.monotonic` at which it was sent."""
        self.running = False
        at = time.monotonic()
        self._signal(signal.SIGKILL)
        return at

    def read(self) -> list[Fact] | None:
        """Return the events printed since the last call; None once the process has exited."""
        lines = self.heard()
        if lines is None:
            return None
        facts = [json.loads(line) for line in lines]
        return [Fact(self.name, f["fact"], f.get("member", ""), f["at"]) for f in facts]


class Group:
    """The member processes of one group. Leaving the context kills them."""

    def __init__(self, command: list[str], size: int, errors: Path) -> None:
        self._command = command
        self._size = size
        self.errors = errors
        self._key = base64.b64encode(secrets.token_bytes(32)).decode()
        self._selector = selectors.DefaultSelector()
        self.processes: list[Process] = []
        self.facts: list[Fact] = []

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        for process in self.processes:
            process.kill()
        for process in self.processes:
            process.close()
        self._selector.close()

    def start(self, count: int) -> None:
        """Start processes, and wait until each is ready to join."""
        seeds = [f"127.0.0.1:{FIRST_PORT + number}" for number in range(SEEDS)]
        for number in range(len(self.processes), len(self.processes) + count):
            name, port = NAME.format(number), FIRST_PORT + number
            spec = Spec(name, port, seeds, self._size, self._key)
            process = Process(self._command, spec, self.errors)
            self.processes.append(process)
            self._selector.register(process, selectors.EVENT_READ, process)
        ready = self.wait(START_SECONDS_MAX, lambda: self.count("ready") == len(self.processes))
        if not ready:
            raise BenchError(f"members did not start: see {self.errors}")

    def count(self, fact: str) -> int:
        """Count the reported events of this kind."""
        return sum(1 for reported in self.facts if reported.fact == fact)

    def listen(self, seconds: float) -> None:
        """Collect the members' events for this many seconds."""
        self.wait(seconds, lambda: False)

    def wait(self, seconds: float, enough: Callable[[], bool]) -> bool:
        """Collect events until `enough()` is true; return False if `seconds` pass first."""
        end = time.monotonic() + seconds
        while not enough():
            left = end - time.monotonic()
            if left <= 0:
                return False
            for key, _ in self._selector.select(left):
                self._take(key.data)
        return True

    def _take(self, process: Process) -> None:
        facts = process.read()
        if facts is not None:
            self.facts += facts
            return
        self._selector.unregister(process)
        if process.running:
            raise BenchError(f"{process.name} ended by itself: see {self.errors}")
