"""Measures a codec of gossip datagrams. It runs in the client's process, and needs no server."""

from __future__ import annotations

import itertools
import threading
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from comparisons.contenders import blocking
from comparisons.contenders import protocol as works
from comparisons.contenders.protocol import Config, Sample

SID = 0x0123_4567_89AB_CDEF
PROPERTIES = {"role": b"broker", "zone": b"west-1"}
MEMBERS = [(SID + n, f"10.0.3.{100 + n}:26502", f"broker-{n}") for n in range(10)]
"""A full datagram has a ping, and a suspicion and a description of each of these: 900 bytes."""

DATAGRAMS_PER_CALL = 50
"""Reading the clock for each datagram would add a tenth to a ping's cost."""


@dataclass(frozen=True, slots=True)
class Codec:
    """A contender that consists of message classes and functions on datagrams."""

    ping: Callable[..., Any]
    suspect: Callable[..., Any]
    alive: Callable[..., Any]
    write: Callable[[list[Any], int], bytes]
    """Encodes messages, and seals them with a counter."""
    read: Callable[[bytes], list[Any]]
    """Opens and decodes a datagram."""

    def serve(self, _: Config, ready: Callable[[int], None]) -> None:
        """Wait until the process is ended."""
        ready(0)
        threading.Event().wait()

    def drive(self, config: Config) -> Sample:
        """Run the workload in `config`, and return its last measurement."""
        step = self._step(config.work)

        def call() -> None:
            for _ in range(DATAGRAMS_PER_CALL):
                step()

        return blocking.measure_calls(config, call, DATAGRAMS_PER_CALL)

    def _step(self, work: str) -> Callable[[], object]:
        build = self._ping if work in (works.PING_OUT, works.PING_IN) else self._full
        write, read, counters = self.write, self.read, itertools.count(1)
        if work in (works.PING_OUT, works.FULL_OUT):
            return lambda: write(build(), next(counters))
        datagram = write(build(), next(counters))
        if read(datagram) != build():
            raise AssertionError("a datagram does not decode to its messages")
        if work == works.FULL_READ:
            descriptions = slice(-len(MEMBERS), None)
            return lambda: [
                (member.address, member.properties) for member in read(datagram)[descriptions]
            ]
        return lambda: [record.sid for record in read(datagram)[1:]]

    def _ping(self) -> list[Any]:
        return [self.ping(7_000, SID)]

    def _full(self) -> list[Any]:
        suspect, alive = self.suspect, self.alive
        return [
            self.ping(7_000, SID),
            *[suspect(sid, 3, SID, 0) for sid, _, _ in MEMBERS],
            *[
                alive(sid, 1_800_000_000, 3, 2, 1, 0, 0, address, name, PROPERTIES)
                for sid, address, name in MEMBERS
            ],
        ]
