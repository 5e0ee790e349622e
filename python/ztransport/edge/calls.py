"""A call of a client on its way through the edge, and who makes it."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final, Literal, TypeAlias

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    import ztransport as zt

CallerKind = Literal["client", "user", "anonymous"]
"""Whether a program calls, a person, or nobody knows who."""

Proof = Literal["token", "certificate", "password", "none"]
"""By what callers show who they are."""

Source = Literal["token", "certificate", "file", "directory", "proxy"]
"""Who vouches for a caller's name."""

Event = Literal["STARTED", "ACTIVATED", "RETURNED"]
"""What the edge is about to do: forward a call, deliver jobs, or give them back."""

CALLER: Final = "caller"
"""The header by which brokers are told who calls. What clients send under this name is dropped."""


@dataclass(frozen=True, slots=True)
class Caller:
    """Who makes a call."""

    name: str
    """The name that rules and the audit log use; empty if nobody knows it."""
    kind: CallerKind
    """What has this name."""
    proof: Proof
    """How it was proven."""
    source: Source | None = field(default=None, compare=False)
    """Who vouches for the name. A rule with ``sources`` never matches a caller without one."""
    subject: str = field(default="", compare=False)
    """The claim ``sub`` of its token: the person for whom a client acts."""
    client: str = field(default="", compare=False)
    """The application to which its token was issued."""

    @property
    def header(self) -> dict[str, bytes]:
        """What tells brokers who calls; nothing for a caller without a name."""
        return {CALLER: self.name.encode()} if self.name else {}


ANONYMOUS: Final = Caller("", "anonymous", "none")
"""Whoever shows nothing."""


@dataclass(slots=True, eq=False)
class Call:
    """One call. Interceptors read it, and may change what the next ones get."""

    method: str
    """Service and method, such as ``gateway_protocol.Gateway/CompleteJob``."""
    payload: bytes = field(repr=False)
    """The client's message; of a stream, the first."""
    metadata: dict[str, bytes] = field(repr=False)
    """The client's headers."""
    peer: zt.Peer
    """The client's connection, or that of the proxy in front."""
    deadline: float | None = None
    """When the client stops waiting, on Trio's clock; none if it does not."""
    stream: zt.Stream | None = None
    """Where the answers of a streaming method go; none for any other method."""
    caller: Caller = ANONYMOUS
    """Who calls, once the edge has found out."""
    resource: str = ""
    """What the call is about, such as a job's type; empty if it is about nothing in particular."""
    partition: int = 0
    """The partition that has it, from 1 on; 0 if any will do."""
    is_idle: bool = False
    """Whether it only asked for work and got none: such a call is not worth a line of a log."""
    details: dict[str, object] = field(default_factory=dict)
    """More fields for its lines in the audit log, such as ``key`` and ``tenant``."""
    checks: tuple[Callable[[], None], ...] = field(default=(), repr=False)
    """Run before each batch of jobs; each raises `Rejected` if the caller has lost its right."""
    recorder: Callable[[Call, Event, Sequence[int]], None] | None = field(default=None, repr=False)
    """Set by the audit log."""

    def record(self, event: Event, jobs: Sequence[int] = ()) -> None:
        """Write an audit line before acting. Raises `Rejected` if the edge must not act."""
        if self.recorder is not None:
            self.recorder(self, event, jobs)

    @property
    def name(self) -> str:
        """The method without its service."""
        return self.method.rpartition("/")[2]


Proceed: TypeAlias = Callable[[Call], Awaitable[bytes]]
"""Lets a call go on, and returns the answer; of a streaming method, nothing when it has ended."""

Interceptor: TypeAlias = Callable[[Call, Proceed], Awaitable[bytes]]
"""``async def interceptor(call, proceed)``: it lets a call go on with ``await proceed(call)``.

It may refuse instead, by raising `Rejected` with a `ztransport.grpc.Status`.
"""


def chained(interceptors: Iterable[Interceptor], last: Proceed) -> Proceed:
    """Return what runs the interceptors in their order, and then ``last``."""
    for interceptor in reversed(list(interceptors)):
        last = _before(interceptor, last)
    return last


def _before(interceptor: Interceptor, proceed: Proceed) -> Proceed:
    return lambda call: interceptor(call, proceed)
