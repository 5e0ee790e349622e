"""Names a scene by its workload and its load."""

from __future__ import annotations

import re

from ztransport_bench.plan.workloads import is_custom
from ztransport_bench.stats.statistics import Scene

IN_FLIGHT = re.compile(r", ((?:up to )?[\d,]+ in flight)")


def title(scene: Scene) -> str:
    """Name a workload and its load, as in "request/reply 128 B at 50,000 messages/s"."""
    if scene.load == "closed":
        return f"{with_concurrency(scene.title, scene)}, closed loop"
    return f"{workload(scene)} at {scene.rate or 0:,.0f} {scene.noun}/s"


def concurrency(scene: Scene) -> str:
    """Name a closed loop's concurrency: "64 in flight"; empty if the record lacks it."""
    counts = {costs.in_flight for costs in scene.costs if costs.in_flight}
    if not counts:
        return ""
    text = f"{max(counts):,} in flight"
    return f"up to {text}" if len(counts) > 1 else text


def with_concurrency(name: str, scene: Scene) -> str:
    """Append a closed loop's concurrency to a workload's name, unless the name states it."""
    if "in flight" in name or "at a time" in name:
        return name
    in_flight = concurrency(scene)
    return f"{name}, {in_flight}" if in_flight else name


def workload(scene: Scene) -> str:
    """Name a workload. At an offered rate, the concurrency of a user's closed loop is left out."""
    if scene.load == "closed" or not is_custom(scene.workload):
        return scene.title
    return IN_FLIGHT.sub("", scene.title)
