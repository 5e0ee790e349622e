"""The contenders and workloads of the comparison with Zeebe."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from comparisons.contenders import processes
from comparisons.contenders.processes import CROSS, PLAIN, SLEEP, SPIN, TLS
from comparisons.contenders.protocol import (
    CALLS,
    CALLS_1M,
    CALLS_64K,
    CONNECT,
    EVERY_WORK,
    PING,
    PING_SLEEP,
    PING_SPIN,
)
from comparisons.contenders.rounds import Scene

REAL = "zeebe"


@dataclass(frozen=True, slots=True)
class Own:
    """A ztransport entry in the comparison: the adapter that runs its nodes, and their protocol."""

    role: str
    protocol: str


TITLES = {
    REAL: "real Zeebe",
    "codec-trio": "Zeebe codec, Trio",
    "zt1-trio": "ZT/1, Trio",
    "codec-uvloop": "Zeebe codec, uvloop",
    "zt1-uvloop": "ZT/1, uvloop",
}
OWN = {
    "codec-trio": Own("zt-trio", "zeebe"),
    "zt1-trio": Own("zt-trio", "zt/1"),
    "codec-uvloop": Own("zt-uvloop", "zeebe"),
    "zt1-uvloop": Own("zt-uvloop", "zt/1"),
}
WORKS = {
    PING: "128 B × 1",
    PING_SLEEP: '128 B × 1, `idle="sleep"`',
    PING_SPIN: '128 B × 1, `idle="spin"`',
    CALLS: "128 B × 64",
    CALLS_64K: "64 KiB × 16",
    CALLS_1M: "1 MiB × 4",
    CONNECT: "128 B, new connection per call",
}
IDLE = "adaptive"
"""ztransport's default idle strategy, which applies unless a workload's title names another."""
PLACEMENTS = {PING_SLEEP: SLEEP, PING_SPIN: SPIN}
SECURITIES = {TLS: "TLS 1.3", PLAIN: "plaintext"}


@dataclass(frozen=True, slots=True)
class Cell:
    """One measured configuration: contender, workload, and TLS or plaintext."""

    contender: str
    work: str
    security: str

    def __str__(self) -> str:
        return f"{self.contender} {self.work} {self.security}"

    def staged(self) -> processes.Cell:
        """Convert a ztransport configuration to the form that `contenders.processes` runs."""
        own, placement = OWN[self.contender], PLACEMENTS.get(self.work, CROSS)
        return processes.Cell(own.role, self.work, self.security, placement, own.protocol)


def cells() -> list[Cell]:
    """List the configurations to measure. Connection setup is only measured with TLS.

    A real Zeebe has no idle strategies, so in the workloads that name one it repeats the ordinary
    workload with one call in flight.
    """
    return [
        Cell(contender, work, security)
        for security in SECURITIES
        for work in WORKS
        for contender in TITLES
        if not (work == CONNECT and security == PLAIN)
    ]


def scenes(chosen: Sequence[Cell]) -> list[Scene[Cell]]:
    """Group the configurations by workload and security, so that each group is interleaved."""
    rows: dict[tuple[str, str], list[Cell]] = {}
    for cell in chosen:
        rows.setdefault((cell.work, cell.security), []).append(cell)
    return [Scene(row, EVERY_WORK[work].window_s) for (work, _), row in rows.items()]
