"""Costs planted inside the user's handler: short runs must find them, and invent none."""

from __future__ import annotations

import os
import time
from dataclasses import replace
from statistics import median

from tests.known_answers.findings import Finding, Told
from ztransport_bench.analysis import statistics
from ztransport_bench.analysis.record import open_run
from ztransport_bench.host.processes import scratch_folder
from ztransport_bench.plan.settings import Settings, profile_of
from ztransport_bench.plan.variants import PLAIN, TWINS
from ztransport_bench.run import runner
from ztransport_bench.run.stack import VARIANT_VARIABLE

SHARES, RUNS, FOUND_MIN, INVENTED_MAX = (0.0, 0.1, 0.5), 5, 4, 1
WORK_NS = 50_000
PLANTED = TWINS[1]
VARIABLE = "PLANTED_SHARE"
MORE = float(os.environ[VARIABLE]) if os.environ.get(VARIANT_VARIABLE) == PLANTED else 0.0


def handle(message):
    """Compute for 50 µs, and in the second control for a share more."""
    end = time.perf_counter_ns() + WORK_NS * (1 + MORE)
    while time.perf_counter_ns() < end:
        pass
    return message.payload


def planted(tell: Told) -> list[Finding]:
    """Make five runs of eight short blocks for each share, and count their verdicts."""
    settings = Settings(
        handler=f"{__name__}:handle", variant=(PLAIN, *TWINS), blocks=8, seconds=0.3
    )
    profile = replace(profile_of(settings), throughput_only=("custom",), warm_up_s=0.03)
    findings = []
    for share in SHARES:
        os.environ[VARIABLE], found = str(share), []
        for number in range(RUNS):
            tell(f"{share:.0%} planted: run {number + 1}/{RUNS}")
            with scratch_folder("planted") as folder:
                runner.run(profile, folder / "run", lambda _: None, seed=None, command="planted")
                (scene,) = statistics.summarise(open_run(folder / "run")).scenes
            found.append(scene.between(PLANTED, PLAIN, statistics.THROUGHPUT))
        claimed = sum(one.is_resolved for one in found)
        cost = median(1 / one.ratio.median - 1 for one in found)
        findings.append(
            Finding(
                f"{share:.0%} planted inside the handler: a difference is claimed",
                f"{claimed} of {RUNS}, median {cost:+.1%}",
                f"at least {FOUND_MIN}" if share else f"at most {INVENTED_MAX}",
                claimed >= FOUND_MIN if share else claimed <= INVENTED_MAX,
            )
        )
    return findings
