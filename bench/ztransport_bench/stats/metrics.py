"""Metrics of single measurement windows, and a variant's CPU use, bottleneck and overload."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from statistics import fmean, median
from typing import Any

from ztransport_bench.host.placement import ON_CLIENT, ROLES
from ztransport_bench.plan.workloads import is_custom
from ztransport_bench.record import Record, histograms, processors, validity
from ztransport_bench.record.scenario import Scenario, scenario_of
from ztransport_bench.record.window import Window
from ztransport_bench.stats.intervals import Round

__all__ = [
    "CPU",
    "GENERATOR",
    "IN_FLIGHT",
    "P50",
    "P90",
    "P99",
    "PROXY",
    "SERVER",
    "SERVER_CPU",
    "SHARES",
    "THROUGHPUT",
    "by_round",
    "cores",
    "outcomes",
    "round_of",
    "utilisation",
    "value",
]

CPU = "cpu"
SERVER_CPU = "server_cpu"
THROUGHPUT = "throughput"
P50 = "p50"
P99 = "p99"
P90 = "p90"
SHARES = {P50: 0.5, P90: 0.9, P99: 0.99}
"""The quantile of each latency metric."""

# The possible bottlenecks of a closed-loop measurement.
SERVER = "server"
PROXY = "proxy"
GENERATOR = "load generator"
IN_FLIGHT = "in flight"
"""Nothing was saturated, so the number of concurrent messages limited throughput."""

ON_SERVER = tuple(role for role in ROLES if role not in ON_CLIENT)
SUMMED = {CPU: ROLES, SERVER_CPU: ON_SERVER, **{role: (role,) for role in ROLES}}
"""For each metric of CPU time, the roles whose times it adds up."""
PARTS = {"generator": GENERATOR, "client_proxy": PROXY, "server_proxy": PROXY}
"""The component that a role belongs to. All other roles belong to the server."""
LAG_SHARE_MAX = 0.1
"""An open-loop measurement counts as overloaded if it overruns its planned length by this fraction.
"""
LIMITING_SHARE = 0.85
"""The utilisation at which a core counts as the bottleneck of a closed-loop measurement."""
PLATEAU_SHARE = 0.6
"""Replaces `LIMITING_SHARE` if raising the concurrency gained no throughput."""
FULL_SHARE = 0.95
"""From this utilisation on, the client's core is a bottleneck however busy the server's is."""
PART_SHARE_MIN = 0.25
"""Of the components that share a core, those with this much of its work are the bottleneck."""
SHARED_CORE_MAX = 1.05
"""Processes that together use more cores than this cannot be sharing one."""


def value(window: Window, metric: str) -> float | None:
    """Return one metric of a measurement window; None if it is unknown.

    If `metric` names a process role, such as "broker", the result is its CPU µs per message.
    """
    if metric == CPU and window.cpu_us.get("generator") and not value(window, SERVER_CPU):
        return None  # A client's CPU time is no total if that of its target is unknown.
    if metric in SUMMED:
        return sum(window.cpu_us.get(role) or 0.0 for role in SUMMED[metric]) or None
    if metric == THROUGHPUT:
        return window.count / _duration(window) or None
    return histograms.percentile_us(window.histogram("response"), SHARES[metric]) or None


def round_of(window: Window) -> Round:
    """Return the key of the round (one measurement per variant) that a window belongs to.

    Older records have no round number, because each of their blocks was a single round.
    """
    return Round(window.generation, window.block, window.round)


def by_round(windows: Sequence[Window], metric: str) -> dict[Round, float]:
    """Return a metric's value for each round, averaging measurements that were repeated."""
    samples: dict[Round, list[float]] = {}
    for window in windows:
        sample = value(window, metric)
        if sample is not None:
            samples.setdefault(round_of(window), []).append(sample)
    return {round_key: fmean(repeats) for round_key, repeats in samples.items()}


def counts(windows: Sequence[Window], metric: str, manifest: Record) -> dict[Round, float] | None:
    """Return each round's number of messages, as its weight; None if the metric has no weights.

    The CPU time of a user's handler or bodies is averaged over all messages, because rare ones may
    be costly, and a geometric mean of short windows would hide them. An echo of one payload has no
    such messages, so it keeps the geometric mean, which gives a stall less weight.
    """
    if metric not in SUMMED or not windows or not is_custom(windows[0].workload):
        return None
    scenario = scenario_of(manifest)
    has_code = any(map(scenario.custom.get, ("handler", "client", "bodies_sha256")))
    if scenario.custom and not (has_code or scenario.has_pids):
        return None
    messages: dict[Round, list[int]] = {}
    for window in windows:
        messages.setdefault(round_of(window), []).append(window.count)
    return {round_key: fmean(repeats) for round_key, repeats in messages.items()}


def cores(window: Window, roles: Sequence[str] = ROLES) -> float:
    """The average number of cores that the processes in `roles` kept busy during a measurement."""
    used_us: float = sum(window.cpu_us.get(role) or 0.0 for role in roles) * window.count
    return used_us / 1e6 / _duration(window)


def _duration(window: Window) -> float:
    """The seconds that a measurement was under load, without an open loop's final wait."""
    seconds = float(window.seconds or math.inf)  # A window that never ran gets rates of 0.
    planned_s = window.seconds_asked
    if window.load == "closed" or planned_s is None:
        return seconds
    if seconds <= 1.01 * planned_s:
        return seconds
    return max(float(planned_s), _backlog_end_s(window, planned_s))


def _backlog_end_s(window: Window, planned_s: float) -> float:
    """The seconds until an open loop's backlog was cleared, without the wait for rare slow calls.

    A backlog raises the latency steadily, so the p99 shows how far it had grown by the end.
    """
    seconds = float(window.seconds)
    if response := window.histogram("response"):
        p99_ns, slowest_ns = response.curve([SHARES[P99], 1])
        waited_for_a_reply = seconds <= planned_s + slowest_ns / 1e9
        if waited_for_a_reply:
            seconds = min(seconds, planned_s + p99_ns / 1e9 / SHARES[P99])
    # Even without a backlog, the last message takes as long as the fastest one.
    if service := window.histogram("service"):
        seconds -= service.value_at(0) / 1e9
    return seconds


def outcomes(windows: Sequence[Window]) -> dict[str, Any]:
    """Count offered, rejected, failed and unfinished messages, in invalid measurements too."""
    errors = _add_up_counters(window.errors for window in windows)
    errors["not measured"] = sum(
        _planned_messages(window) for window in windows if _was_not_measured(window)
    )
    unfinished = sum(errors[name] for name in validity.UNFINISHED)
    refused = errors["Overloaded"]  # shed by a queue or limit, so it has no latency sample
    statuses = _add_up_counters(window.statuses for window in windows)
    return {
        "statuses": dict(statuses.most_common()),
        "offered": sum(window.count for window in windows) + errors.total(),
        "rejected": sum(window.rejected or 0 for window in windows) + refused,
        "failed": errors.total() - unfinished - refused,
        "unfinished": unfinished,
    }


def _add_up_counters(counters: Iterable[Mapping[str, int]]) -> Counter[str]:
    total = Counter[str]()
    for counter in counters:
        total += Counter(counter)
    return total


def _was_not_measured(window: Window) -> bool:
    """Whether a window has no result at all, as when the load generator could not connect.

    A closed loop that lost its connections in the warm-up sends nothing, and ends early. One that
    lasts its time without sending had a stalled load generator, and an open loop had no arrivals.
    """
    if window.count or window.errors:
        return False
    is_early = window.load == "closed" and window.seconds < (window.seconds_asked or 0)
    return is_early or not window.seconds


def _planned_messages(window: Window) -> int:
    """The messages that a window was to send; in closed loop, only the first ones are known."""
    if window.load == "closed":
        return int(window.in_flight or 1)
    return math.ceil(window.rate * (window.seconds_asked or 0)) or 1


def utilisation(used: Sequence[Window], manifest: Record) -> dict[str, Any]:
    """Return the `Costs` fields for CPU use, saturation, bottleneck and overload.

    `used` has the windows of one variant under one load that enter the statistics.
    """
    scenario = scenario_of(manifest)
    is_open = used[0].load == "open"
    late_windows = 0
    if is_open:
        late_windows = sum(is_overloaded([window], manifest) for window in used)
    overload = {"is_overloaded": 2 * late_windows >= len(used)}
    if scenario.targets:
        return overload | _target_utilisation(used, scenario)

    total_cores = _mean_cores(used, ROLES)
    # If a window lacks a side's utilisation, its roles' CPU use stands in.
    server_share = median(window.server_busy_share or cores(window, ON_SERVER) for window in used)
    client_share = median(window.client_busy_share or cores(window, ON_CLIENT) for window in used)
    all_share_one_core = len(set(scenario.placement.values())) == 1 and not manifest.get("hosts")
    # Where CPU time leaves out interrupts, only the recorded shares show a full core.
    if all_share_one_core and not processors.hides_interrupt_time(manifest["environment"]):
        server_share = total_cores
    generator_is_saturated = client_share >= validity.SATURATED_SHARE
    bottleneck = None
    if not is_open:
        bottleneck = _name_bottleneck(used, server_share, client_share, scenario)
        # A closed loop saturates some core by design, so there the load generator is flagged only
        # if it is the bottleneck.
        generator_is_saturated = generator_is_saturated and GENERATOR in bottleneck
    return overload | {
        "cores": total_cores,
        "server_cores": _mean_cores(used, ON_SERVER),
        "server_is_saturated": server_share >= validity.SATURATED_SHARE,
        "generator_is_saturated": generator_is_saturated,
        "limited_by": bottleneck,
    }


def _mean_cores(windows: Sequence[Window], roles: Sequence[str]) -> float:
    return fmean(cores(window, roles) for window in windows)


def _target_utilisation(windows: Sequence[Window], scenario: Scenario) -> dict[str, Any]:
    """Return the saturation and bottleneck fields for an endpoint given by --target.

    Only the load generator's core is known, because the run did not start the server.
    """
    first = windows[0]
    client_share = median(window.client_busy_share or 0.0 for window in windows)
    is_full = client_share >= validity.SATURATED_SHARE and first.in_flight != 1
    if first.load == "open":
        return {"generator_is_saturated": is_full}
    if is_full:
        bottleneck = GENERATOR
    elif scenario.calibration.get(first.workload, {}).get("is_plateau"):
        bottleneck = SERVER
    else:
        bottleneck = IN_FLIGHT
    return {"generator_is_saturated": is_full, "limited_by": bottleneck}


def _name_bottleneck(
    windows: Sequence[Window], server_share: float, client_share: float, scenario: Scenario
) -> str:
    """Name a closed loop's bottleneck: the saturated components joined by "+", or `IN_FLIGHT`."""
    calibration = scenario.calibration.get(windows[0].workload, {})
    is_plateau = calibration.get("is_plateau")

    # A handler that blocks occupies the server without using its core.
    throughput = fmean(value(window, THROUGHPUT) or 0 for window in windows)
    blocked_share = calibration.get("blocked_s", 0) * throughput
    if blocked_share and server_share + blocked_share >= LIMITING_SHARE:
        return SERVER

    # With a single message in flight, busy polling makes both cores look saturated.
    if windows[0].in_flight == 1:
        return SERVER if server_share > 2 * client_share else IN_FLIGHT

    # Steal time and other programs lower the utilisation that a saturated process can reach.
    taken_share = fmean(_taken_share(window) for window in windows)
    limiting_share = PLATEAU_SHARE if is_plateau else LIMITING_SHARE
    if max(server_share, client_share) < limiting_share * max(0.5, 1 - taken_share):
        # A handler can reach its own limit without CPU, such as that of a connection pool.
        return SERVER if is_plateau and scenario.custom.get("handler") else IN_FLIGHT

    # A server that busy-polls for the next request fills its core even if the client is the limit.
    both_are_full = server_share >= client_share >= FULL_SHARE
    if both_are_full and _mean_cores(windows, ROLES) > SHARED_CORE_MAX:
        components = _busy_components(windows, ON_SERVER) + _busy_components(windows, ON_CLIENT)
    elif server_share == client_share:  # Client and server share one core.
        components = _busy_components(windows, ROLES)
    elif server_share > client_share:
        components = _busy_components(windows, ON_SERVER)
    else:
        components = _busy_components(windows, ON_CLIENT)
    return "+".join(dict.fromkeys(components))


def _taken_share(window: Window) -> float:
    """Return the share of the cores that the hypervisor and other programs took."""
    return (window.steal_share or 0) + (window.foreign_share or 0)


def _busy_components(windows: Sequence[Window], roles: Sequence[str]) -> list[str]:
    """Name the components (server, proxy, load generator) that use much of the busiest core."""
    work = dict.fromkeys((SERVER, GENERATOR, PROXY), 0.0)
    for role in roles:
        work[PARTS.get(role, SERVER)] += _mean_cores(windows, (role,))
    total = sum(work.values())
    if total > SHARED_CORE_MAX:  # The components run on separate cores.
        return [max(work, key=work.__getitem__)]
    return [component for component in work if work[component] >= PART_SHARE_MIN * total]


def is_overloaded(windows: Sequence[Window], manifest: Record) -> bool:
    """Whether open-loop measurements gave up on messages, or together ended far behind schedule."""
    if any(validity.OVERLOAD_ERRORS & window.errors.keys() for window in windows):
        return True
    planned_s = [_planned_s(window, manifest) for window in windows]
    allowed_s = (1 + LAG_SHARE_MAX) * sum(planned_s)
    # Windows that ended in time need no histogram to be decoded.
    if sum(window.seconds for window in windows) <= allowed_s:
        return False
    return sum(map(_backlog_end_s, windows, planned_s)) > allowed_s


def _planned_s(window: Window, manifest: Record) -> float:
    """Return an open-loop window's planned length. Older records do not state it."""
    stated_s = window.seconds_asked or scenario_of(manifest).open_s
    if stated_s:
        return float(stated_s)
    sending_s = window.sent / window.rate
    return float(sending_s or math.inf)
