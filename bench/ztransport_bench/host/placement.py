"""Assigns the benchmark's processes to cores, in the same way for every variant."""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path

from ztransport_bench.host import machine

__all__ = [
    "ON_CLIENT",
    "ROLES",
    "Placement",
    "assigned",
    "parsed_list",
    "placement",
    "siblings_of",
    "spare_core",
    "two_cores",
]

ROLES = ("generator", "client_proxy", "server_proxy", "gateway", "broker")
ON_CLIENT = ("generator", "client_proxy")
SIBLINGS = "/sys/devices/system/cpu/cpu{core}/topology/thread_siblings_list"

Placement = dict[str, int]
Siblings = Callable[[int], set[int]]


def placement(generators: int = 1, own: int = 0) -> Placement:
    """Return each role's core on this machine, for load generator number `own` of `generators`."""
    usable = sorted(os.sched_getaffinity(0))
    return assigned(usable, siblings_of, machine.cpu_quota(), generators)[own]


def assigned(
    usable: list[int], siblings: Siblings, quota: float | None = None, generators: int = 1
) -> list[Placement]:
    """Return the core of each process role, as one mapping for each load generator of a machine.

    The first generator and the server get a core each. Spare cores go to further generators, then
    to the server's proxy, then to the clients' proxies; a proxy without one shares the core of its
    server or generator. A hardware thread of a used core is not spare, nor is a core that the CPU
    quota does not cover.
    """
    client, server = two_cores(usable, siblings)
    cores = [client, server]
    for core in usable:
        if not siblings(core) & set(cores):
            cores.append(core)
    spare = iter(cores[2 : None if quota is None else int(quota)])
    clients = [client, *(next(spare, client) for _ in range(generators - 1))]
    shared = {"server_proxy": next(spare, server), "gateway": server, "broker": server}
    return [{"generator": core, "client_proxy": next(spare, core), **shared} for core in clients]


def spare_core(roles: Placement) -> int:
    """Return a core that no benchmark process is pinned to, or else the load generator's."""
    return max(os.sched_getaffinity(0) - set(roles.values()), default=roles["generator"])


def two_cores(usable: list[int], siblings: Siblings) -> tuple[int, int]:
    """Choose a client and a server core from `usable`, on two physical cores if possible."""
    first = usable[0]
    apart = [core for core in usable[1:] if core not in siblings(first)]
    return first, (apart or usable[1:] or usable)[0]


def siblings_of(core: int) -> set[int]:
    """Return the hardware threads that share a physical core with `core`; itself if unknown."""
    try:
        text = Path(SIBLINGS.format(core=core)).read_text()
    except OSError:
        return {core}
    return parsed_list(text)


def parsed_list(text: str) -> set[int]:
    """The numbers of a kernel list such as "0,2-3"."""
    found: set[int] = set()
    for part in text.strip().split(","):
        low, _, high = part.partition("-")
        found |= set(range(int(low), int(high or low) + 1))
    return found
