"""Says what the figures of a cluster with several brokers cover, and what they may leave out."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from ztransport_bench.plan.quantities import shown_size
from ztransport_bench.plan.variants import Hop, Variant
from ztransport_bench.record import recorded_cores
from ztransport_bench.report.format import words
from ztransport_bench.stats.statistics import Summary
from ztransport_bench.stats.sweep import Sweep

CUT_SHARE_MAX = 0.05
"""The share of windows that may end before the brokers' work does, without a warning.

On a busy machine, a few windows end while a follower merely waits for its core.
"""


def legend(summary: Summary, main: Sweep) -> Iterator[str]:
    """Describe the mesh, the brokers, and the followers' part of the main workload's CPU time."""
    brokers = recorded_cores.broker_count(summary.manifest, main.workload)
    if main.mesh:  # One is in front, and the others are the gateway's and the brokers' sidecars.
        yield f"A mesh has {'three' if brokers == 1 else 2 + brokers} proxies."
    brokers_by_workload = summary.scenario.brokers
    if not brokers_by_workload:
        return
    opening = f"All {max(brokers_by_workload.values())} brokers share a host"
    if brokers == 1:
        yield f"{opening}."
        return
    yield f"{opening}, with no delay between them."
    yield from _cpu_share_note(summary, main, brokers)
    if not main.is_echo:
        yield "Latency and throughput are those of the first broker's replies."


def _cpu_share_note(summary: Summary, main: Sweep, brokers: int) -> Iterator[str]:
    """State the followers' share of the server CPU time, for the first variant that has one."""
    subject = "Followers use"
    if summary.scenario.custom.get("handler"):  # Any of the user's brokers may be the leader.
        verb = "use" if brokers > 2 else "uses"
        subject = f"{_name_brokers(range(1, brokers)).capitalize()} {verb}"
    scene = main.stated or main.closed
    if scene is None:
        return
    for costs in scene.costs:
        if not costs.followers_cpu_us:
            continue
        if costs.server_cpu_us:
            share = words.percent(costs.followers_cpu_us / costs.server_cpu_us.median)
            size = summary.scenario.sizes.get(main.workload)
            at_size = f" at {shown_size(size['payload_bytes'])}" if size else ""
            display_name = words.way(costs.variant)
            yield f"{subject} {share} of the server CPU time{at_size} with {display_name}."
        return


def hops(variant: Variant, sweep: Sweep) -> list[Hop]:
    """List the hops of a request, and then the hop of its copies to the followers."""
    request_hops = variant.hops(via_gateway=sweep.has_gateway)
    if sweep.program:
        return [*request_hops[:-1], request_hops[-1]._replace(destination=sweep.program)]
    if not variant.followers:
        return request_hops
    security = variant.brokers("gateway")[-1].entry.listens
    return [*request_hops, Hop("broker", "followers", security)]


def notes(summary: Summary) -> Iterator[str]:
    """Warn of brokers that work on after their load, and of work that the CPU times leave out."""
    findings = summary.followers
    if findings.still_working:
        subject = _name_brokers(findings.still_working).capitalize()
        yield (
            f"{subject} still worked 1 s after the sustained load. The cause may be background "
            "work, a late election, or a broker that falls behind: if one does, hold the replies "
            "for it."
        )
    if findings.cut_share > CUT_SHARE_MAX:
        yield (
            f"The brokers worked on after {words.percent(findings.cut_share)} of their windows, "
            "and that work is not counted."
        )


def in_background(summary: Summary) -> str:
    """Name the other brokers that do much of the background work; empty if none does."""
    numbers = summary.followers.in_background
    return f" Much of it is in {_name_brokers(numbers)}." if numbers else ""


def refusal(brokers_a: int, brokers_b: int) -> str:
    """Explain why `compare` does not judge runs with different numbers of brokers."""
    noun = "brokers" if brokers_a > 1 else "broker"
    return (
        f"Nothing is judged, because A has {brokers_a} {noun} and B has {brokers_b}: "
        "give both runs the same --brokers."
    )


def _name_brokers(numbers: Sequence[int]) -> str:
    noun = "brokers" if len(numbers) > 1 else "broker"
    return f"{noun} {words.listed([str(number) for number in numbers])}"
