"""The data that interceptors work on: a client's `Call` and its authenticated `Caller`."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Final, Literal, TypeAlias

import ztransport as zt
from ztransport._base.public import public
from ztransport._errors import Rejected

CallerKind = Literal["client", "user", "anonymous"]
"""Whether the caller is a program, a person, or unknown."""

Proof = Literal["token", "certificate", "password", "none"]
"""The kind of credentials that a caller presents."""

Source = Literal["token", "certificate", "file", "directory", "proxy"]
"""The system that vouches for a caller's name."""

Event = Literal["STARTED", "ACTIVATED", "RETURNED"]
"""An action that is written to the audit log before it happens: forwarding a call, delivering jobs
to a worker, or handing undelivered jobs back.
"""

CALLER: Final = "caller"
"""The header that carries the caller's name to brokers and upstreams. A client cannot set it."""

CALLER_ORIGIN: Final = "caller-origin"
"""The header that tells equal names apart: the caller's source, or ``token:`` and its issuer."""


@public("ztransport.edge")
@dataclass(frozen=True, slots=True)
class Caller:
    """The identity on whose behalf a call is made."""

    name: str
    """The name that rules and the audit log use; empty if it is unknown."""
    kind: CallerKind
    """Whether the name belongs to a program or a person."""
    proof: Proof
    """The kind of credentials with which the caller authenticated."""
    source: Source | None = field(default=None, compare=False)
    """The system that vouches for the name. Rules with ``sources`` never match `None`."""
    subject: str = field(default="", compare=False)
    """The token's ``sub`` claim: the person for whom a client acts."""
    client: str = field(default="", compare=False)
    """The application to which the token was issued."""
    groups: frozenset[str] = field(default=frozenset(), compare=False)
    """The caller's groups, from the token or the LDAP directory."""
    roles: frozenset[str] = field(default=frozenset(), compare=False)
    """The roles listed in the token."""
    scopes: frozenset[str] = field(default=frozenset(), compare=False)
    """The OAuth scopes of the token."""
    issuer: str = field(default="", compare=False)
    """The identity provider that issued the token; empty for all other credentials."""

    @property
    def header(self) -> dict[str, bytes]:
        """The metadata that carries the name and its origin to brokers; empty without a name."""
        if not self.name:
            return {}
        if not (origin := f"token:{self.issuer}" if self.issuer else self.source):
            return {CALLER: self.name.encode()}
        return {CALLER: self.name.encode(), CALLER_ORIGIN: origin.encode()}


class PublicCaller(Caller):
    """A caller whose certificate is from a public CA, and who may therefore be anybody."""

    __slots__ = ()


ANONYMOUS: Final = Caller("", "anonymous", "none")
"""A caller without credentials."""


@public("ztransport.edge")
@dataclass(slots=True, eq=False)
class Call:
    """One client call. An interceptor may change its fields for the interceptors after it."""

    method: str
    """Service and method, such as ``gateway_protocol.Gateway/CompleteJob``."""
    payload: bytes = field(repr=False)
    """The request message. Empty for a call to an upstream, unless the method is Zeebe's or is
    declared as ``unary``.
    """
    metadata: dict[str, bytes] = field(repr=False)
    """The client's headers. In front of upstreams, also a ``content-type`` that names a codec."""
    peer: zt.Peer
    """The client's connection, or that of the proxy in front."""
    deadline: float | None = None
    """The client's deadline on Trio's clock; `None` if it has set none."""
    stream: zt.Stream | None = None
    """The client's stream; `None` for a method that is known to be unary."""
    caller: Caller = ANONYMOUS
    """The caller's identity; anonymous until the edge has authenticated the call."""
    resource: str = ""
    """The resource that access rules match, such as a job type; empty if the call has none."""
    partition: int = 0
    """The partition that the call must go to, numbered from 1; 0 if any will do."""
    is_idle: bool = False
    """Whether the call was an ``ActivateJobs`` poll that found no jobs, which needs no audit line.
    """
    details: dict[str, object] = field(default_factory=dict)
    """Extra fields for the call's audit lines, such as ``key`` and ``tenant``."""
    checks: tuple[Callable[[], None], ...] = field(default=(), repr=False)
    """Checks run before each batch of jobs; each raises `Rejected` if access was revoked."""
    recorder: Callable[[Call, Event, Sequence[int]], None] | None = field(default=None, repr=False)
    """The function through which `record` writes a line; set by the audit log."""
    tenants: tuple[str, ...] = ()
    """The tenants that the request names; empty if it names none."""
    wait: float = 0.0
    """Seconds for which the request asks a broker to wait for a result."""
    denial: zt.Rejected | None = field(default=None, repr=False)
    """The error to raise instead of the usual one if no access rule matches; set if the call names
    a job that the edge does not know.
    """
    request: zt.Message | zt.Stream | None = field(default=None, repr=False)
    """The request as the node received it. Response headers and trailers are set on it."""
    is_retry_safe: bool = True
    """Whether the call may still fail with ``UNAVAILABLE``, which makes clients retry it."""
    has_replies: bool = False
    """Whether at least one response message has arrived for the call."""
    is_guarded: bool = False
    """Whether a `Guard` already runs `checks` periodically for this stream."""
    physical_tenant: str = ""
    """The value of the header ``camunda-physical-tenant``; empty for the default tenant."""
    _is_from_proxy: bool = field(default=False, init=False, repr=False)

    def check(self, *more: Callable[[], object]) -> None:
        """Run `checks` and ``more``. If one raises `Rejected`, its reason is audited."""
        try:
            for check in self.checks + more:
                check()
        except Rejected as refusal:
            self.details["reason"] = refusal.text
            raise

    def record(self, event: Event, jobs: Sequence[int] = ()) -> None:
        """Write an audit line before acting. Raises `Rejected` if the edge must not act."""
        if self.recorder is not None:
            self.recorder(self, event, jobs)

    @property
    def name(self) -> str:
        """The method's name without the service, such as ``CompleteJob``."""
        return self.method.rpartition("/")[2]


Proceed: TypeAlias = Callable[[Call], Awaitable[bytes]]
"""Continues a call and returns the reply; for a stream, ``b""`` once it has ended."""

Interceptor: TypeAlias = Callable[[Call, Proceed], Awaitable[bytes]]
"""``async def interceptor(call, proceed)``: it continues a call with ``await proceed(call)``.

It may refuse instead, by raising `Rejected` with a `ztransport.grpc.Status`.
"""


def chained(interceptors: Iterable[Interceptor], last: Proceed) -> Proceed:
    """Return a function that runs the interceptors in their order, and then ``last``."""
    steps = list(interceptors)
    # If all interceptors are this package's own, the chain calls their `_intercept` methods, which
    # mostly avoid creating a coroutine. A program's interceptor needs the ordinary path: it may
    # override `__call__`, or wrap an `Access` that reads the `LOGINS` which `__call__` sets.
    if all(str(getattr(step, "__module__", "")).startswith("ztransport.edge") for step in steps):
        steps = [getattr(step, "_intercept", step) for step in steps]
    for step in reversed(steps):
        last = _before(step, last)
    return last


def _before(step: Interceptor, proceed: Proceed) -> Proceed:
    return lambda call: step(call, proceed)
