"""One line of `windows.jsonl` as a type. `schemas/window.json` describes each member."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, fields
from typing import Literal, NamedTuple

from ztransport_bench.record import histograms
from ztransport_bench.record.file import Record
from ztransport_bench.record.histograms import Histogram


class Between(NamedTuple):
    """The time since the previous window of the user's server, and its CPU time then."""

    seconds: float
    cpu_s: float


class Followers(NamedTuple):
    """The CPU time and state of the followers, which are all brokers but the first."""

    cpu_us: Sequence[float]
    between_cpu_s: Sequence[float]
    is_whole: bool
    still_working: Sequence[int]


class Second(NamedTuple):
    """One second of a sustained load."""

    p50_us: float | None
    p99_us: float | None
    slowest_us: float | None
    memory_bytes: float | None


@dataclass(frozen=True, slots=True, kw_only=True)
class Window:
    """One measurement. A member that a record lacks, as older ones do, has its default here."""

    stored: Record = field(repr=False, compare=False)
    """The whole line, with any members that this release does not know."""

    # These members locate the window in the run.
    block: int
    round: int = 0
    order: int
    generation: int
    variant: str
    workload: str
    is_sustained: bool = False
    """Whether this is a sustained load, which ends a run."""
    staircase: bool = False
    """Whether this is a step of the search for capacity."""

    # These members describe the load that was requested.
    load: Literal["open", "closed", "connect"]
    """The load "connect" is an open loop of new connections, which only the break-even uses."""
    rate_asked: float | None
    in_flight: int | None = None
    seconds_asked: float | None = None
    seconds_planned: float = 0
    high_priority: bool = False

    # These members count the outcomes of the messages.
    seconds: float
    count: int
    sent: int
    rejected: int | None = None
    shed: int | None = None
    bytes: int | None = None
    in_flight_capped: int | None = None
    """The sends that had to wait for the server."""
    opened: int | None = None
    """The connections that the HTTP load opened."""
    reopened: int = 0
    repeated: int = 0
    silent_s: float = 0
    is_answered: bool = True
    errors: Mapping[str, int]
    statuses: Mapping[str, int] = field(default_factory=dict)
    per_second: Sequence[Second] = ()
    continuations: Sequence[Window] = ()
    valid: bool
    reasons: Sequence[str]

    # These members describe the processes and the machine.
    cpu_us: Mapping[str, float | None]
    between: Between | None = None
    followers: Followers | None = None
    server_memory_bytes: int | None = None
    steal_share: float | None
    foreign_share: float | None = None
    generator_busy_share: float | None
    client_busy_share: float | None = None
    server_busy_share: float | None = None
    server_runnable_share: float | None = None

    @classmethod
    def of(cls, stored: Record) -> Window:
        """Read a line that meets the schema."""
        members = {name: stored[key] for key, name in _MEMBERS.items() if key in stored}
        if between := members.get("between"):
            members["between"] = Between(between["seconds"], between["cpu_s"])
        if followers := members.get("followers"):
            members["followers"] = _read_followers(followers)
        if seconds := members.get("per_second"):
            members["per_second"] = [Second(*map(second.get, Second._fields)) for second in seconds]
        if continuations := members.get("continuations"):
            members["continuations"] = [cls.of(window) for window in continuations]
        return cls(stored=stored, **members)

    @property
    def rate(self) -> float:
        """The offered rate; 0 in closed loop."""
        return self.rate_asked or 0.0

    @property
    def is_in_round(self) -> bool:
        """Whether the other variants have a window under the same load, to pair with."""
        return not (self.is_sustained or self.staircase or self.has_new_connections)

    @property
    def has_new_connections(self) -> bool:
        """Whether this window shows what a new connection costs, for the break-even."""
        return self.load == "connect"

    def histogram(self, kind: str) -> Histogram | None:
        """Decode one of `histograms.KINDS`; None if it is missing or empty. Raises BenchError."""
        return histograms.decoded(self.stored, kind)

    def changed(self, **members: object) -> Window:
        """Return a copy with other members, which are given in their stored form."""
        return self.of(self.stored | members)


_OTHER_KEYS = {"is_sustained": "unbroken"}
_MEMBERS = {
    _OTHER_KEYS.get(member.name, member.name): member.name
    for member in fields(Window)
    if member.name != "stored"
}
"""The name of each member of `Window`, by its stored key."""


def _read_followers(stored: Record) -> Followers:
    return Followers(
        cpu_us=stored["cpu_us"],
        between_cpu_s=stored.get("between_cpu_s", ()),
        is_whole=stored["is_whole"],
        still_working=stored.get("still_working", stored.get("behind")) or (),
    )


def responses_by_generation(
    windows: Sequence[Window], generations: Sequence[int]
) -> list[Histogram | None]:
    """Merge the windows' response times, separately for each start of the processes."""
    responses = []
    for generation in generations:
        its_windows = [window for window in windows if window.generation == generation]
        responses.append(histograms.merged(window.histogram("response") for window in its_windows))
    return responses
