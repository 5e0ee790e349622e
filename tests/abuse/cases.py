"""The context that each attack gets: the server, its control client and the checks."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field

from tests.abuse.raw import Target
from tests.abuse.stage import Child, Control, Server, Stage

P99_FACTOR_MAX = 3
P99_MS_FLOOR = 50.0


class Checks:
    """What was measured beside what was asked, and whether all of it was kept."""

    def __init__(self) -> None:
        self.measured: list[str] = []
        self.missed: list[str] = []

    def check(self, text: str, met: bool) -> None:
        """Note a measurement and whether it keeps its limit."""
        self.measured.append(text)
        if not met:
            self.missed.append(text)

    def note(self, text: str) -> None:
        """Note a measurement without a limit."""
        self.measured.append(text)

    def at_most(self, what: str, value: float, limit: float, unit: str) -> None:
        """A value that may not exceed its limit."""
        self.check(f"{what} {value:,.4g} {unit}", value <= limit)

    def exactly(self, what: str, value: object, expected: object) -> None:
        """A value that must be what was expected."""
        text = f"{what} {value}"
        self.check(
            text if value == expected else f"{text} instead of {expected}", value == expected
        )

    def counted(self, closed: Counter[str], **expected: int) -> None:
        """Ended connections by reason: at least so many of these."""
        for reason, count in expected.items():
            found = closed[reason]
            text = f"{found} {reason}"
            self.check(text if found >= count else f"{text} of {count}", found >= count)


@dataclass(slots=True)
class Case:
    """A running server under attack, with a well-behaved control client that keeps calling it."""

    stage: Stage
    server: Server
    control: Child
    checks: Checks
    closed_before: Counter[str]
    quiet: dict[str, float]
    resident_cold: int
    """The server's resident memory in bytes before its first connection."""
    seed: int

    @property
    def tls(self) -> Target:
        """The server's node that requires TLS."""
        return self.server.tls

    @property
    def plain(self) -> Target:
        """The server's plaintext node."""
        return self.server.plain

    @property
    def zeebe(self) -> Target:
        """The server's TLS node that also accepts Zeebe's protocol."""
        return self.server.zeebe

    @property
    def zeebe_plain(self) -> Target:
        """The server's plaintext node that also accepts Zeebe's protocol."""
        return self.server.zeebe_plain

    @property
    def p99_limit_ms(self) -> float:
        """The highest p99 latency that the control client may see during the attack."""
        return max(P99_FACTOR_MAX * self.quiet["p99_ms"], P99_MS_FLOOR)

    def closed(self) -> Counter[str]:
        """Count the connections that the server has closed since the attack began, by reason."""
        now = self.server.closed()
        now.subtract(self.closed_before)
        return +now


@dataclass(frozen=True, slots=True)
class Row:
    """One line of the table."""

    id: str
    what: str
    limit: str
    run: Callable[[Case], None] | None
    covered_by: tuple[str, ...] = ()
    """Deterministic tests of `make test` that cover the row, or its part that is not run here."""
    stalls_control: bool = False
    """Whether the case itself keeps the control client waiting, so that its p99 has no limit."""
    control: Control = field(default_factory=Control)
    descriptors_max: int | None = None
    hello_timeout_ms: int | None = None
    """How long the server waits for a opening, if not as long as by default."""
