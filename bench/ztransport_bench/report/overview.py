"""The tables that summarise a run of several workloads, with a column for each main variant."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from ztransport_bench.analysis import intervals, metrics
from ztransport_bench.analysis import statistics as st
from ztransport_bench.analysis.statistics import Scene, Summary
from ztransport_bench.report import words
from ztransport_bench.report.sweep import MANY_CLIENTS, Sweep
from ztransport_bench.report.words import UNCLEAR, UNKNOWN, Grid

__all__ = [
    "added_cpu",
    "closed_scenes",
    "generator_limits",
    "is_generator_bound",
    "latency",
    "throughput",
]

UNITS = {
    MANY_CLIENTS: ("for each request", 1),
    "request-64k-x4": ("for each KiB received or sent", 2 * 64),
    "connect-128": ("for each new connection", 1),
}
"""The workloads whose CPU time is dominated by one kind of work, and its units in one request."""


def closed_scenes(summary: Summary, main: Sweep) -> list[Scene]:
    """Return the closed-loop results of all workloads, the main one first."""
    scenes = (scene for scene in summary.scenes if scene.load == "closed")
    return sorted(scenes, key=lambda scene: scene is not main.closed)


def throughput(scenes: Sequence[Scene], main: Sweep) -> Grid:
    """Tabulate each workload's throughput in plaintext, and each variant's change from it."""
    rows = [[scene.title, *(_change(scene, one) for one in main.columns)] for scene in scenes]
    return Grid(
        [f"{main.noun} a second, one server core", *map(words.brief_way, main.columns)], rows
    )


def generator_limits(scenes: Sequence[Scene], main: Sweep) -> str:
    """Name the figures of `throughput` that the load generator limited; empty if there are none."""
    parts = [
        f'"{scene.title}" for {words.listed(names)}'
        for scene in scenes
        if (
            names := [
                words.brief_way(one) for one in main.columns if is_generator_bound(scene, one)
            ]
        )
    ]
    return f"The load generator, not the server, limited {'; '.join(parts)}." if parts else ""


def added_cpu(scenes: Sequence[Scene], main: Sweep) -> Grid:
    """Tabulate the CPU time that each variant adds on the server's side, its proxy's included."""
    variants = [one for one in main.columns if one != st.PLAIN]
    known = {scene.workload: scene for scene in scenes if scene.of(st.PLAIN) and variants}
    rows = [
        [title, *(_added(known[name], one, units) for one in variants)]
        for name, (title, units) in UNITS.items()
        if name in known
    ]
    return Grid(
        ["server and proxy CPU time added, a rule of thumb", *map(words.brief_way, variants)],
        rows,
    )


def latency(main: Sweep) -> Grid:
    """Tabulate the main workload's median and p99 latency at the stated rate."""
    if (scene := main.stated) is None:
        return Grid([], [])
    costs = list(filter(None, map(scene.of, main.columns)))
    rows = [
        ["median", *(words.supported_duration(one.p50_us) for one in costs)],
        ["99th percentile", *(words.supported_duration(one.p99_us) for one in costs)],
    ]
    if any(states := list(map(words.state, costs))):
        rows.append(["state", *states])
    title = f"latency of the first at {scene.rate or 0:,.0f}/s"
    if main.workload == MANY_CLIENTS:
        title = f"latency at {scene.rate or 0:,.0f} requests a second"
    return Grid([title, *(words.brief_way(one.variant) for one in costs)], rows)


def is_generator_bound(scene: Scene, variant: str) -> bool:
    """Whether the load generator limited a variant's throughput."""
    costs = scene.of(variant)
    return costs is not None and metrics.GENERATOR in (costs.limited_by or "")


def _change(scene: Scene, variant: str) -> str:
    if found := scene.between(variant, st.PLAIN, st.THROUGHPUT):
        return words.brief_change(found)
    costs = scene.of(variant)
    return words.supported(costs.throughput if costs else None)


def _added(scene: Scene, variant: str, units: int) -> str:
    plain, found = scene.of(st.PLAIN), scene.between(variant, st.PLAIN, st.SERVER_CPU)
    if not (plain and plain.server_cpu_us and found):
        return UNKNOWN
    if found.ratio.has_verdict and found.finding != intervals.DIFFERENCE:
        return "about none" if found.finding == intervals.TIE else UNCLEAR
    ratio, base = found.ratio, plain.server_cpu_us
    # The machine's speed scales the added time, so the interval covers plaintext's too.
    spread = (base.high - base.low) / 2 / base.median * abs(ratio.median - 1)
    added = replace(
        ratio, median=ratio.median - 1, low=ratio.low - 1 - spread, high=ratio.high - 1 + spread
    )
    return f"{words.supported(added.scaled(base.median / units), 2)} µs"
