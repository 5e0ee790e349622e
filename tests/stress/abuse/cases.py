"""The context of each attack: the server, a well-behaved client that calls it, and the checks."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field

from tests.abuse.raw import Target
from tests.stress.abuse.stage import Child, Control, Server, Stage
from tests.support.checks import Checks

P99_FACTOR_MAX = 3
P99_MS_FLOOR = 50.0


@dataclass(slots=True)
class Case:
    """A running server under attack, with a well-behaved control client that keeps calling it."""

    stage: Stage
    server: Server
    control: Child
    checks: Checks
    closed_before: Counter[str]
    quiet: dict[str, float]
    """The well-behaved client's call count and latency in the second before the attack."""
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
        """The highest p99 latency that the well-behaved client may see during the attack."""
        return max(P99_FACTOR_MAX * self.quiet["p99_ms"], P99_MS_FLOOR)

    def closed(self) -> Counter[str]:
        """Count the connections that the server has closed since the attack began, by reason."""
        now = self.server.closed()
        now.subtract(self.closed_before)
        return +now


@dataclass(frozen=True, slots=True)
class Conditions:
    """The settings that an attack needs for the server and for its well-behaved client."""

    control: Control = field(default_factory=Control)
    stalls_control: bool = False
    """Whether the attack blocks the server on purpose, so that the client's p99 has no limit."""
    descriptors_max: int | None = None
    """The server's limit of open files, if lower than the hard limit."""
    hello_timeout_ms: int | None = None
    """The server's timeout for a peer's HELLO, if not the default."""
