"""A variant's processes as data. Their starts, cores, captures and captions derive from this."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Literal, NamedTuple

from ztransport_bench.host.placement import (
    BROKER_SIDECAR,
    FOLLOWER_SIDECARS,
    FOLLOWERS,
    GATEWAY_SIDECAR,
)

Host = Literal["generator", "proxy", "gateway", "broker"]
Program = Literal["broker", "gateway", "proxy", "edge"]

BACKEND = "backend"
"""The broker behind a gateway. It has the broker's core, and its CPU time is the broker's."""


class Role(NamedTuple):
    """What a process is in every variant that has it."""

    name: str
    title: str
    host: Host
    program: Program


CLIENT_PROXY = Role("client_proxy", "client proxy", "generator", "proxy")
FRONT_PROXY = Role("server_proxy", "proxy", "proxy", "proxy")
FRONT_EDGE = Role("server_proxy", "edge", "proxy", "edge")
GATEWAY = Role("gateway", "gateway", "gateway", "gateway")
OUTBOUND_SIDECAR = Role(GATEWAY_SIDECAR, "gateway sidecar", "gateway", "proxy")
INBOUND_SIDECAR = Role(BROKER_SIDECAR, "broker sidecar", "broker", "proxy")
DIALLED_BROKER = Role("broker", "broker", "broker", "broker")
INNER_BROKER = Role(BACKEND, "broker", "broker", "broker")


@dataclass(frozen=True, slots=True)
class Process:
    """A role in one variant: the security of its listener, and that of the hop that it dials."""

    role: Role
    listens: str
    dials: str

    @property
    def placed_as(self) -> str:
        """The name under which it has its core."""
        return "broker" if self.role.name == BACKEND else self.role.name


class Broker(NamedTuple):
    """A broker's process, and the sidecar that carries all its traffic in a mesh."""

    server: Process
    sidecar: Process | None

    @property
    def entry(self) -> Process:
        """The process that the gateway and the other brokers reach."""
        return self.sidecar or self.server


def chain_processes(listeners: Sequence[tuple[Role, str]]) -> list[Process]:
    """Build a path from its listeners. The last one dials its peers as they dial it."""
    next_listeners = [*listeners[1:], listeners[-1]]
    path = []
    for (role, listens), (_, dials) in zip(listeners, next_listeners, strict=True):
        path.append(Process(role, listens, dials))
    return path


def list_brokers(path: Sequence[Process], followers: int) -> list[Broker]:
    """List the broker at the end of a path, and then its followers, which are built like it."""
    server = path[-1]
    sidecars = [process for process in path if process.role == INBOUND_SIDECAR]
    sidecar = sidecars[0] if sidecars else None
    brokers = [Broker(server, sidecar)]
    for server_name, sidecar_name in zip(FOLLOWERS[:followers], FOLLOWER_SIDECARS, strict=False):
        follower_sidecar = _with_name(sidecar, sidecar_name) if sidecar else None
        brokers.append(Broker(_with_name(server, server_name), follower_sidecar))
    return brokers


def _with_name(process: Process, name: str) -> Process:
    return replace(process, role=process.role._replace(name=name, title=name.replace("_", " ")))
