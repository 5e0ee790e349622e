"""Detects a kernel that leaves interrupts out of the CPU clocks of processes.

With `CONFIG_IRQ_TIME_ACCOUNTING`, as on RHEL and Fedora, Linux charges an interrupt to no task.
Loopback delivers its packets in a softirq, which is about 30 % of a server's work. The behaviour is
tested because the configuration is often unreadable, and a boot option can switch it off.
"""

from __future__ import annotations

import socket
import statistics
import time
from functools import cache

SAMPLES = 40
EXCHANGES = 10
"""The round trips of one sample. It is so short that other programs preempt few samples."""
COUNTED_SHARE_MIN = 0.95
TIMEOUT_S = 5.0


@cache
def are_hidden() -> bool:
    """Whether a thread that only plays ping-pong over loopback gets less CPU time than it ran."""
    try:
        with (
            socket.create_server(("127.0.0.1", 0)) as listener,
            socket.create_connection(listener.getsockname(), TIMEOUT_S) as client,
            listener.accept()[0] as server,
        ):
            client.settimeout(None)  # A timeout would add a poll to each call.
            shares = [_counted_share(client, server) for _ in range(SAMPLES)]
    except OSError:  # A host without loopback can still report on its machine.
        return False
    # Preemption and steal lower a share too, but not in most samples. A clock that advances only
    # with the ticks reads 0.
    upper_quartile = statistics.quantiles(shares)[-1]
    return 0 < upper_quartile < COUNTED_SHARE_MIN


def _counted_share(client: socket.socket, server: socket.socket) -> float:
    """Return the part of a few round trips' time that this thread's CPU clock has counted."""
    cpu_begun_ns = time.thread_time_ns()
    begun_ns = time.perf_counter_ns()
    for _ in range(EXCHANGES):
        client.send(b"?")
        server.send(server.recv(1))
        client.recv(1)
    elapsed_ns = time.perf_counter_ns() - begun_ns
    return (time.thread_time_ns() - cpu_begun_ns) / max(1, elapsed_ns)
