"""Detects work that the user's tasks or threads do between a variant's windows.

The CPU times and throughputs of short windows leave that work out. They are not corrected, because
a timer runs during all the other variants' windows, and would be counted several times over.
"""

from __future__ import annotations

from collections.abc import Sequence

from ztransport_bench.record import Record
from ztransport_bench.record.scenario import scenario_of
from ztransport_bench.record.window import Window

SHARE_MIN = 0.05
"""A smaller share of the server's CPU time is not reported. An ordinary handler has about 1 %,
because the engine polls briefly after a window's last message.
"""
IDLE_CORES = 0.002
"""An upper bound on what a node uses without load. For a handler that mostly waits, such ordinary
work alone could exceed `SHARE_MIN`.
"""
CONNECTION_CORES = 3e-5
"""An upper bound on what each connection's keepalives and close use."""
GAP_CPU_S = 0.0005
"""An upper bound on the polling after each window."""
CLOSE_CPU_S = 6e-5
"""An upper bound for each connection or publisher's stream that ends with a window. Closing one
takes about a third of this.
"""
CPU_S_MIN = 0.02
"""In a very short run, one garbage collection could take this much."""


def background_share(windows: Sequence[Window], manifest: Record) -> float:
    """Return the share of the server's CPU time that fell between windows; 0 if it is ordinary."""
    short_windows = [window for window in windows if window.between and not window.is_sustained]
    between_s = sum(window.between.cpu_s for window in short_windows if window.between)
    if not short_windows or between_s <= _ordinary_cpu_s(short_windows, manifest):
        return 0.0
    within_us = sum((window.cpu_us["broker"] or 0) * window.count for window in short_windows)
    share: float = between_s / (between_s + within_us / 1e6)
    return share if share >= SHARE_MIN else 0.0


def _ordinary_cpu_s(windows: Sequence[Window], manifest: Record) -> float:
    """Return the most CPU time that servers without background work use between these windows."""
    custom = scenario_of(manifest).custom
    connections = max(custom.get("connections", 1), custom.get("publishers", 1))
    idle_s = sum(window.between.seconds for window in windows if window.between)
    cores = IDLE_CORES * custom.get("brokers", 1) + CONNECTION_CORES * connections
    gaps_s = sum(GAP_CPU_S + CLOSE_CPU_S * _count_closes(window, custom) for window in windows)
    return float(CPU_S_MIN + gaps_s + cores * idle_s)


def _count_closes(window: Window, custom: Record) -> int:
    """Count the connections or streams that are closed when a window ends."""
    pattern = custom.get("pattern")
    if pattern == "connect":
        return int(window.in_flight or 1)
    if pattern == "publish":
        return int(custom.get("publishers", 1))
    return 0
