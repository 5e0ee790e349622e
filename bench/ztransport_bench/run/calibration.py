"""From what plaintext can carry to the offered rates of a sweep. Pure arithmetic."""

from __future__ import annotations

import math
from dataclasses import replace

from ztransport_bench.plan.workloads import SENDS_MIN, Profile, Workload
from ztransport_bench.run.agent import Checked
from ztransport_bench.run.driver import IN_FLIGHT_MAX

__all__ = ["fitted", "in_flight_max", "sweep", "window_s"]

BACKLOG_S = 0.5
"""Work that may wait at the server. More would only end in timeouts."""
QUEUE_BYTES_MAX = 32 << 20
"""Half of what a broker's queue holds."""
LATENCY_FACTOR = 4
SENDS_MAX = 16e6
"""Of one window of the generator."""


def fitted(work: Workload, checked: Checked | None) -> Workload:
    """The user's workload as it is run, with a title that says so."""
    if checked is not None and not work.window_is_fixed:
        fits = BACKLOG_S / max(checked.busy_s, 1e-6) / (work.in_flight / work.window)
        work = replace(work, window=min(work.window, 2 ** int(math.log2(max(1, fits)))))
    connections = max(work.connections, work.publishers)
    parts = [work.title, f"{work.in_flight} in flight"]
    if connections > 1 and work.pattern != "connect":
        parts[-1] += f" on {connections} connections"
    if work.handler is not None and checked is not None:
        parts.append(f"{work.handler.name} under {checked.loop}")
    return replace(work, title=", ".join(parts))


def sweep(profile: Profile, work: Workload, peak: float) -> list[float]:
    """The offered rates, ascending. One --rate replaces the nearest; several replace all."""
    if len(profile.rates) > 1:
        return list(profile.rates)
    rates = {float(f"{step * work.rate_share * peak:.2g}") for step in profile.sweep}
    for own in profile.rates:
        rates.remove(min(rates, key=lambda rate: abs(math.log(rate / own))))
        rates.add(own)
    return sorted(rate for rate in rates if rate * profile.open_s >= SENDS_MIN)


def in_flight_max(work: Workload, rate: float, peak: float, latency_s: float) -> int:
    """What an open loop may have in flight. A send beyond it waits, and its latency counts."""
    most = min(IN_FLIGHT_MAX, peak * BACKLOG_S + LATENCY_FACTOR * rate * latency_s)
    if work.pattern == "publish":
        most = min(most, QUEUE_BYTES_MAX / max(1, work.payload_bytes))
    return max(work.in_flight, round(most))


def window_s(profile: Profile, rate: float | None) -> float:
    """The length of a window."""
    return profile.closed_s if rate is None else min(profile.open_s, SENDS_MAX / rate)
