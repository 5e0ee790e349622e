"""Words the remedies whose options depend on those of the run, so that each can be followed."""

from __future__ import annotations

from ztransport_bench.analysis.record import Record
from ztransport_bench.plan.settings import CUSTOM


def more_samples(manifest: Record) -> str:
    """Name the option that lengthens a run. `--seconds` and `--duration` exclude each other."""
    option = "--duration" if "duration_s" in manifest["scenario"] else "--seconds"
    return f"For more samples, raise {option}."


def in_flight(manifest: Record) -> str:
    """Name the option for a closed loop's concurrency, and the one that it must replace."""
    scenario = manifest["scenario"]
    work = scenario.get("custom")
    if scenario.get("targets") and work and not work.get("window_is_fixed", True):
        return "--in-flight in place of --capacity"
    return (
        "--in-flight in place of any --workload"
        if "custom" in scenario and not work
        else "--in-flight"
    )


def payload_function(workload: str) -> str:
    """Name the option for messages that differ. With `--sizes`, a workload's name has its size."""
    option = "--size" if workload == CUSTOM else "--sizes"
    return f"--payload MODULE:FUNCTION with unique ids, and no {option}"


def rate(rate: float, *, is_ladder: bool) -> str:
    """Name the option for one rate, which `--rate auto` excludes."""
    return f"--rate {rate:.0f}{' in place of --rate auto' if is_ladder else ''}"
