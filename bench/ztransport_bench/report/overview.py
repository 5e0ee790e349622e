"""The tables that summarise a run of several workloads, with a column for each main variant."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from ztransport_bench.analysis import intervals, metrics
from ztransport_bench.analysis import statistics as st
from ztransport_bench.analysis.statistics import Scene, Summary
from ztransport_bench.report import words
from ztransport_bench.report.sweep import CLUSTER_ECHO, MANY_CLIENTS, Sweep
from ztransport_bench.report.words import UNKNOWN, Grid

__all__ = [
    "added",
    "added_cpu",
    "closed_scenes",
    "generator_limits",
    "is_generator_bound",
    "latency",
    "throughput",
]

HANDLER_US = 200
"""The CPU time of the handler for which the summary estimates the cost."""
UNITS = {
    CLUSTER_ECHO: ("for each request, at full load", 1),
    MANY_CLIENTS: ("for each request", 1),
    "request-64k-x4": ("for each KiB in or out of a hop", 2 * 64),
    "connect-128": ("for each new connection", 1),
}
"""The workloads whose CPU time is dominated by one kind of work, and its units in one request."""


def closed_scenes(summary: Summary, main: Sweep) -> list[Scene]:
    """Return the closed-loop results of the summary's workloads, the main one first."""
    shown = summary.manifest["scenario"].get("shown")
    scenes = (scene for scene in summary.scenes if scene.load == "closed")
    scenes = (scene for scene in scenes if not shown or scene.workload in shown)
    return sorted(scenes, key=lambda scene: scene is not main.closed)


def throughput(scenes: Sequence[Scene], main: Sweep) -> Grid:
    """Tabulate each workload's throughput in plaintext, and each variant's change from it."""
    rows = [[scene.title, *(_change(scene, one) for one in main.columns)] for scene in scenes]
    return Grid(
        [
            f"{main.noun}/s, {main.cores} server core{'s' * (main.cores > 1)}",
            *map(words.heading, main.columns),
        ],
        rows,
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
        [title, *(added(known[name], one, units) for one in variants)]
        for name, (title, units) in UNITS.items()
        if name in known and not (name == MANY_CLIENTS and CLUSTER_ECHO in known)
    ]
    if rows and main.closed and main.workload in (CLUSTER_ECHO, MANY_CLIENTS):
        shares = (_with_handler(main.closed, one) for one in variants)
        rows.insert(1, [f"to a {HANDLER_US} µs handler, estimated", *shares])
    return Grid(
        ["server and proxy CPU time added", *map(words.heading, variants)],
        rows,
    )


def latency(main: Sweep) -> Grid:
    """Tabulate the main workload's median and p99 latency at the stated rate."""
    if (scene := main.stated) is None:
        return Grid([], [])
    costs = list(filter(None, map(scene.of, main.columns)))
    rows = [
        ["median", *(words.supported_duration(one.p50_us) for one in costs)],
        ["90th percentile", *(words.supported_duration(one.p90_us) for one in costs)],
        ["99th percentile", *(words.supported_duration(one.p99_us) for one in costs)],
    ]
    if all(one.server_cores for one in costs):
        rows.append(["server cores used", *(f"{one.server_cores:.2f}" for one in costs)])
    if any(states := list(map(words.state, costs))):
        rows.append(["state", *states])
    title = f"latency of the first at {scene.rate or 0:,.0f}/s"
    if main.workload in (CLUSTER_ECHO, MANY_CLIENTS):
        title = f"echo latency at {scene.rate or 0:,.0f}/s"
    return Grid([title, *(words.heading(one.variant) for one in costs)], rows)


def is_generator_bound(scene: Scene, variant: str) -> bool:
    """Whether the load generator limited a variant's throughput."""
    costs = scene.of(variant)
    return costs is not None and metrics.GENERATOR in (costs.limited_by or "")


def _change(scene: Scene, variant: str) -> str:
    if found := scene.between(variant, st.PLAIN, st.THROUGHPUT):
        return words.brief_change(found)
    costs = scene.of(variant)
    return words.supported(costs.throughput if costs else None)


def _with_handler(scene: Scene, variant: str) -> str:
    """Estimate the share of CPU time that a variant adds if a handler takes `HANDLER_US` more."""
    plain, found = scene.of(st.PLAIN), scene.between(variant, st.PLAIN, st.SERVER_CPU)
    if not (plain and plain.server_cpu_us and found):
        return UNKNOWN
    base = plain.server_cpu_us.median
    return words.signed(1 + (found.ratio.median - 1) * base / (base + HANDLER_US))


def added(scene: Scene, variant: str, units: int = 1) -> str:
    """Format the CPU time that a variant adds on the server's side, with its interval if unsure."""
    plain, found = scene.of(st.PLAIN), scene.between(variant, st.PLAIN, st.SERVER_CPU)
    if not (plain and plain.server_cpu_us and found):
        return UNKNOWN
    ratio, base = found.ratio, plain.server_cpu_us
    # The machine's speed scales the added time, so the interval covers plaintext's too.
    spread = (base.high - base.low) / 2 / base.median * abs(ratio.median - 1)
    more = replace(
        ratio, median=ratio.median - 1, low=ratio.low - 1 - spread, high=ratio.high - 1 + spread
    )
    more = more.scaled(base.median / units)
    if ratio.has_verdict and found.finding != intervals.DIFFERENCE:
        return f"{more.median:.1f} µs ±{max(more.high - more.median, more.median - more.low):.1f}"
    return f"{words.supported(more, 2)} µs"
