"""Starts, queries and stops the three member processes of a cluster, which call each other."""

from __future__ import annotations

import json
import sys
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from tests.support.addresses import free_port
from tests.support.mount import Mount
from ztransport_bench.host.processes import Role

__all__ = ["CALLS_PER_SECOND", "MEMBERS", "Cluster", "Mode"]

MEMBERS = ("a", "b", "c")
CALLS_PER_SECOND = 1_000
END_S_MAX = 30.0

Mode = tuple[str | None, str | None]
"""A member's `accept` and `dial` settings: TLS or plaintext for incoming and outgoing connections.
"""


@dataclass
class Cluster:
    """The running member processes. `ended` collects the final counts of stopped ones."""

    folder: Path
    age_ms: int
    callers: int
    """How many members make calls at a time: all, or those that stay up during a restart."""
    ended: list[dict[str, Any]] = field(default_factory=list)
    addresses: dict[str, str] = field(init=False)
    mounts: dict[str, Mount] = field(init=False)
    _running: dict[str, Role] = field(default_factory=dict)

    def __post_init__(self) -> None:
        """Choose ports and make a folder for each member's files."""
        self.addresses = {name: f"127.0.0.1:{free_port()}" for name in MEMBERS}
        self.mounts = {name: Mount(self.folder / name) for name in MEMBERS}

    def start(self, names: Sequence[str], mode: Mode) -> None:
        """Start members and wait until they listen."""
        for name in names:
            settings = {
                "name": name,
                "address": self.addresses[name],
                "others": [self.addresses[other] for other in MEMBERS if other != name],
                "mount": str(self.mounts[name].root),
                "rate": CALLS_PER_SECOND / self.callers,
                "age_ms": self.age_ms,
                "accept": mode[0],
                "dial": mode[1],
            }
            command = [
                sys.executable,
                "-m",
                "tests.stress.rolling_updates.member",
                json.dumps(settings),
            ]
            self._running[name] = Role(f"member {name}", command, self.folder / f"{name}.err")
        for name in names:
            self._running[name].answer()

    def statistics(self, name: str) -> dict[str, Any]:
        """Return a running member's connection and TLS reload counters."""
        self._running[name].say("statistics")
        counts: dict[str, Any] = self._running[name].answer()
        return counts

    def stop(self, *names: str) -> None:
        """Shut members down gracefully, and keep their final counts.

        All stop calling and wait for their replies before any of them closes. Otherwise calls to a
        member that has left for good would fail.
        """
        for name in names:
            self._running[name].say("stop")
        self.ended += [{"name": name, **self._running[name].answer()} for name in names]
        for name in names:
            self._running[name].say("close")
        for name in names:
            self._running[name].wait(END_S_MAX)
            self._running.pop(name).close()

    def stop_all(self) -> None:
        """Shut all running members down gracefully."""
        self.stop(*self._running)

    def kill(self) -> None:
        """Terminate the remaining members without waiting for their calls."""
        while self._running:
            self._running.popitem()[1].close()
