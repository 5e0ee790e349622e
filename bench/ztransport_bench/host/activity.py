"""Observes from outside whether processes still have work, and how they are connected."""

from __future__ import annotations

import time
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import psutil

from ztransport_bench.host import environment

POLL_S = 0.0003
_LISTENING = "0A"
"""The state of a listener in /proc/net/tcp, whose receive queue is its accept queue."""

Ports = tuple[int, int]
"""The local and the remote port of a TCP connection."""


def await_sleep(pids: Collection[int], seconds_max: float) -> bool:
    """Wait until no thread of these processes runs or waits for a core; False at the timeout."""
    end = time.monotonic() + seconds_max
    while True:
        # One process may wake another that was already inspected. Its own clock shows that.
        used_ns = sum(map(environment.cpu_ns, pids))
        if not any(map(_is_runnable, pids)) and used_ns == sum(map(environment.cpu_ns, pids)):
            return True
        if time.monotonic() > end:
            return False
        time.sleep(POLL_S)


def _is_runnable(pid: int) -> bool:
    try:
        stats = [(task / "stat").read_bytes() for task in Path(f"/proc/{pid}/task").iterdir()]
    except OSError:  # The process has ended, or a thread has: its clock then shows the work.
        return False
    return any(stat.rpartition(b") ")[2].startswith(b"R") for stat in stats)


class Links:
    """Finds the TCP connections that lead directly from one group of processes to another."""

    def __init__(self) -> None:
        self._sockets = set[str]()
        self._links: list[Ports] = []

    def between(self, groups: Sequence[Collection[int]]) -> list[Ports]:
        """List them. The kernel's table is slow to read, so only a new socket causes that."""
        sockets = {name for pids in groups for pid in pids for name in _sockets_of(pid)}
        if not sockets <= self._sockets:
            self._links = _find_links(groups)
            self._sockets = sockets
        return self._links


def _find_links(groups: Sequence[Collection[int]]) -> list[Ports]:
    """List the connections whose two ends belong to different groups of processes."""
    group_by_ports = {}
    for group, pids in enumerate(groups):
        for pid in pids:
            for ports in _connections_of(pid):
                group_by_ports[ports] = group
    links = []
    for (local, remote), group in group_by_ports.items():
        peer_group = group_by_ports.get((remote, local))
        if peer_group is not None and peer_group != group:
            links.append((local, remote))
    return links


def _sockets_of(pid: int) -> Iterator[str]:
    with suppress(OSError):
        for descriptor in Path(f"/proc/{pid}/fd").iterdir():
            with suppress(OSError):
                if (name := str(descriptor.readlink())).startswith("socket:"):
                    yield name


def _connections_of(pid: int) -> list[Ports]:
    return [(link.laddr.port, link.raddr.port) for link in _tcp_sockets(pid) if link.raddr]


def listeners(pids: Iterable[int]) -> set[tuple[str, int]]:
    """Return the host and port of each TCP socket on which these processes listen."""
    sockets = [link for pid in pids for link in _tcp_sockets(pid)]
    return {tuple(link.laddr) for link in sockets if link.status == psutil.CONN_LISTEN}


def unaccepted(port: int) -> int:
    """Count the connections to a port that wait for their server to accept them."""
    count = 0
    for table in ("tcp", "tcp6"):
        with suppress(FileNotFoundError), Path("/proc/net", table).open() as rows:
            next(rows)
            for row in rows:
                _, local, _, state, queues, *_ = row.split()
                if state != _LISTENING:  # The kernel lists the listeners first.
                    break
                if int(local.partition(":")[2], 16) == port:
                    count += int(queues.partition(":")[2], 16)
    return count


def _tcp_sockets(pid: int) -> list[Any]:
    with suppress(psutil.Error):
        process = psutil.Process(pid)
        read = getattr(process, "net_connections", None) or process.connections  # before psutil 6
        return list(read("tcp"))
    return []
