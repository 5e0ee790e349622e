"""Words the remedies that depend on the run's options, so that none suggests a conflicting one."""

from __future__ import annotations

from ztransport_bench.plan.workloads import CUSTOM
from ztransport_bench.record import Record
from ztransport_bench.record.scenario import scenario_of


def more_samples(manifest: Record) -> str:
    """Name the option that lengthens a run. `--seconds` and `--duration` exclude each other."""
    option = "--duration" if "duration_s" in manifest["scenario"] else "--seconds"
    return f"For more samples, raise {option}."


def in_flight(manifest: Record) -> str:
    """Name the option for a closed loop's concurrency, and the one that it must replace."""
    scenario = scenario_of(manifest)
    if scenario.targets and not scenario.custom.get("window_is_fixed", True):
        return "--in-flight in place of --capacity"
    # A run of presets stores null as "custom". A record without that key does not tell.
    is_run_of_presets = "custom" in manifest["scenario"] and not scenario.custom
    if is_run_of_presets:
        return "--in-flight in place of any --workload"
    return "--in-flight"


def payload_function(workload: str) -> str:
    """Name the option for messages that differ. With `--sizes`, a workload's name has its size."""
    option = "--size" if workload == CUSTOM else "--sizes"
    return f"--payload MODULE:FUNCTION with unique ids, and no {option}"


def rate(rate: float, *, is_rate_sweep: bool) -> str:
    """Name the option for one rate, which `--rate auto` excludes."""
    option = f"--rate {rate:.0f}"
    return f"{option} in place of --rate auto" if is_rate_sweep else option
