"""Workloads and profiles: data of the package, read and checked."""

from __future__ import annotations

import math
import tomllib
from collections.abc import Mapping
from dataclasses import dataclass, field, fields, replace
from functools import cache
from importlib import resources
from typing import Any, Literal, TypeVar

from ztransport_bench.host.processes import BenchError
from ztransport_bench.host.tls_settings import CIPHER_SUITE
from ztransport_bench.plan import variants
from ztransport_bench.plan.handler import Handler
from ztransport_bench.plan.payloads import Bodies, Metadata

__all__ = ["Entry", "Profile", "Workload", "load_profiles", "load_workloads", "profile", "workload"]

Entry = Literal["broker", "gateway"]
Table = Mapping[str, Any]
T = TypeVar("T")
SENDS_MIN = 5
"""Messages that an open-loop window must expect, so that it is hardly ever empty."""
START_S = 0.4
"""What starting and stopping one variant's processes takes, for planning."""
CLOSED_OVERHEAD, OPEN_OVERHEAD = 1.35, 1.15
"""Time taken over time measured, with warm-ups and the reference, for planning."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Workload:
    """What the generator does in a window; the names are those of workloads.toml."""

    name: str
    title: str
    pattern: Literal["request", "publish", "connect"]
    payload_bytes: int
    connections: int = 1
    window: int = 1
    publishers: int = 1
    subscribers: int = 0
    rate_share: float = 0.3
    via: Entry = "broker"
    window_is_fixed: bool = True
    """If not, `window` is where the search for capacity starts."""
    payload: bytes | None = field(default=None, repr=False)
    """What is sent instead of random bytes."""
    bodies: Bodies | None = None
    """A body for each message instead; `payload_bytes` is their mean size."""
    metadata: Metadata = field(default=(), repr=False)
    handler: Handler | None = None
    """What the broker runs for each message, instead of an echo."""

    @property
    def in_flight(self) -> int:
        """Messages that a closed loop keeps in flight, on all connections."""
        return self.window * self.senders

    @property
    def senders(self) -> int:
        """Connections that send."""
        return max(self.connections, self.publishers)

    def with_in_flight(self, count: int) -> Workload:
        """The same with so many messages in flight, rounded up to equal shares."""
        return replace(self, window=math.ceil(count / self.senders))

    @property
    def deliveries(self) -> int:
        """Messages counted for each one sent."""
        return max(1, self.subscribers)


@dataclass(frozen=True, slots=True, kw_only=True)
class Profile:
    """What a run measures; lengths in seconds, the names are those of profiles.toml."""

    name: str
    workloads: tuple[str, ...]
    blocks: int
    open_s: float
    closed_s: float
    warm_up_s: float
    blocks_per_generation: int
    spare_s: float = 60.0
    variants: tuple[str, ...] = tuple(variants.VARIANTS)
    sweep: tuple[float, ...] = (1.0,)
    single_rate: bool = False
    closed_factors: tuple[float, float] = (1.0, 1.0)
    throughput_only: tuple[str, ...] = ()
    without: tuple[str, ...] = ()
    """Variants and proxies to leave out."""
    custom: Workload | None = None
    """The user's workload, which `workloads` names."""
    is_checked: bool = False
    """Whether its handler and payload function have run once."""
    rates: tuple[float, ...] = ()
    """Offered rates that the user chose, in messages per second."""
    cipher_suite: str = CIPHER_SUITE
    rtt_s: float = 0.0
    """The emulated round-trip time."""
    label: str | None = None
    p99_s: float | None = None
    """The latency budget of the recommendation."""

    def work(self, name: str) -> Workload:
        """One of its workloads."""
        return self.custom if self.custom and self.custom.name == name else workload(name)

    @property
    def steps(self) -> tuple[float, ...]:
        """The offered rates, as multiples of a workload's `rate_share` of its capacity."""
        return (self.sweep[len(self.sweep) // 2],) if self.single_rate else self.sweep

    def closed_s_of(self, name: str) -> float:
        """The time for which a block measures one variant of a workload in closed loop."""
        return self.closed_s * self.closed_factors[name != self.workloads[0]]

    @property
    def seconds_expected(self) -> float:
        """The time of a whole run with a fast handler, without calibration."""
        rates = len(self.rates) if len(self.rates) > 1 else len(self.steps)
        opened = rates * sum(name not in self.throughput_only for name in self.workloads)
        closed_s = sum(map(self.closed_s_of, self.workloads))
        block_s = opened * self.open_s * OPEN_OVERHEAD + closed_s * CLOSED_OVERHEAD
        return len(self.variants) * self.blocks * (block_s + START_S / self.blocks_per_generation)

    @property
    def seconds_max(self) -> float:
        """After this time a run ends with the blocks it has."""
        return self.seconds_expected + self.spare_s


@cache
def load_workloads() -> dict[str, Workload]:
    """The shipped workloads by name."""
    return {name: parsed(Workload, name, table) for name, table in _tables("workloads").items()}


@cache
def load_profiles() -> dict[str, Profile]:
    """The shipped profiles by name."""
    return {name: parsed(Profile, name, table) for name, table in _tables("profiles").items()}


def workload(name: str) -> Workload:
    """One workload. Raises BenchError when there is none of that name."""
    return _named("workload", load_workloads(), name)


def profile(name: str) -> Profile:
    """One profile. Raises BenchError when there is none of that name."""
    return _named("profile", load_profiles(), name)


def parsed(kind: type[T], name: str, table: Table) -> T:
    """Make one of `kind` of a table. Raises ValueError for a member unknown or missing."""
    known = {one.name for one in fields(kind)}  # type: ignore[arg-type]
    if unknown := set(table) - known:
        raise ValueError(f"{name}: there is no {', '.join(sorted(unknown))}")
    members = {"name": name, **table}
    frozen = {key: tuple(v) if isinstance(v, list) else v for key, v in members.items()}
    try:
        return kind(**frozen)
    except TypeError as error:
        raise ValueError(f"{name}: {error}") from None


def _named(what: str, known: Mapping[str, T], name: str) -> T:
    if name not in known:
        raise BenchError(f"there is no {what} {name}: choose among {', '.join(known)}")
    return known[name]


def _tables(name: str) -> dict[str, Table]:
    text = resources.files("ztransport_bench").joinpath(f"{name}.toml").read_text(encoding="utf-8")
    return tomllib.loads(text)
