"""Workloads and profiles: data of the package, read and checked."""

from __future__ import annotations

import tomllib
from collections.abc import Mapping
from dataclasses import dataclass, field, fields
from functools import cache
from importlib import resources
from typing import Any, Literal, TypeVar

from ztransport_bench.host.processes import BenchError
from ztransport_bench.host.tls_settings import CIPHER_SUITE
from ztransport_bench.plan import variants
from ztransport_bench.plan.handler import Handler

__all__ = ["Entry", "Profile", "Workload", "load_profiles", "load_workloads", "profile", "workload"]

Entry = Literal["broker", "gateway"]
Table = Mapping[str, Any]
T = TypeVar("T")
SENDS_MIN = 5
"""Messages that an open-loop window must expect, so that it is hardly ever empty."""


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
    """Whether `window` stays when the handler is too slow to answer that many in time."""
    payload: bytes | None = field(default=None, repr=False)
    """What is sent instead of random bytes."""
    handler: Handler | None = None
    """What the broker runs for each message, instead of an echo."""

    @property
    def in_flight(self) -> int:
        """Messages that a closed loop keeps in flight, on all connections."""
        return self.window * max(self.connections, self.publishers)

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
    throughput_only: tuple[str, ...] = ()
    without: tuple[str, ...] = ()
    """Variants and proxies to leave out."""
    custom: Workload | None = None
    """The user's workload, which `workloads` names."""
    rates: tuple[float, ...] = ()
    """Offered rates that the user chose, in messages per second."""
    cipher_suite: str = CIPHER_SUITE
    rtt_s: float = 0.0
    """The emulated round-trip time."""
    label: str | None = None

    def work(self, name: str) -> Workload:
        """One of its workloads."""
        return self.custom if self.custom and self.custom.name == name else workload(name)

    @property
    def _open_cells(self) -> int:
        steps = len(self.rates) if len(self.rates) > 1 else len(self.sweep)
        return steps * sum(name not in self.throughput_only for name in self.workloads)

    @property
    def windows(self) -> int:
        """Windows of a whole run."""
        return len(self.variants) * (self._open_cells + len(self.workloads)) * self.blocks

    @property
    def window_s(self) -> float:
        """Length of a window with its warm-up, on average."""
        opened, closed = self._open_cells, len(self.workloads)
        return (opened * self.open_s + closed * self.closed_s) / (opened + closed) + self.warm_up_s

    @property
    def seconds_expected(self) -> float:
        """Measuring time of a whole run, without calibration and starts."""
        return self.windows * self.window_s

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
