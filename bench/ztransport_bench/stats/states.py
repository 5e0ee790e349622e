"""Gives each result its one state: carried, saturated, overloaded or not measured."""

from __future__ import annotations

from ztransport_bench.record import Record, recorded_cores, validity
from ztransport_bench.stats.tails import Tail
from ztransport_bench.stats.terms import CARRIED, NOT_MEASURED, OVERLOADED, SATURATED

BATCHING_SHARE = 0.5
"""Below this share of its peak throughput, a server that lacks CPU time catches up by batching."""


def classify(*, is_overloaded: bool, is_measured: bool, is_full: bool) -> str:
    """Name the state of a result."""
    if is_overloaded:
        return OVERLOADED
    if not is_measured:
        return NOT_MEASURED
    return SATURATED if is_full else CARRIED


def falls_behind(short: Tail, load: float, *, is_mostly_late: bool, lacks_cpu: bool) -> bool:
    """Whether short windows show a backlog, at the share `load` of the peak throughput.

    A stall or a steady latency also makes them end late. But then no message is lost, and the rate
    is well below the peak.
    """
    if not (is_mostly_late or short.is_overloaded):
        return False
    load_max = BATCHING_SHARE if lacks_cpu else validity.SATURATED_SHARE
    has_reserve = 0 < load < load_max
    return short.lost > 0 or not has_reserve


def lacks_cpu(cores_needed: float, workload: str, manifest: Record) -> bool:
    """Whether a rate needs more than the servers' cores, so that queues drain between windows."""
    cores = recorded_cores.server_cores(manifest, workload)
    proxy_shares_core = recorded_cores.core_of(manifest, workload, "server_proxy") in cores
    return proxy_shares_core and cores_needed > len(cores)


def exceeds_peak(load: float, workload: str, scenario: Record) -> bool:
    """Whether a rate is above the peak, where a backlog may grow too slowly to show.

    An open loop can batch more than a closed one, so the peak caps no search for capacity.
    """
    if load <= 1:
        return False
    asks_capacity = scenario.get("ladder") or len(scenario.get("rates_asked", ())) > 1
    if asks_capacity:
        return False
    # The closed loop shows the peak only if more messages in flight gained no throughput.
    calibration = scenario.get("calibration", {}).get(workload, {})
    return bool(calibration.get("is_plateau"))
