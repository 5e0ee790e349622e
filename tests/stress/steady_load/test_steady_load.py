"""Each row of `make bench` must read the same in its short windows as under steady load.

A row is measured until each difference is known within its tolerance, or for at most five minutes.
It fails if a difference exceeds that tolerance across its whole 95 % interval.
"""

from __future__ import annotations

import time
from dataclasses import dataclass

import numpy as np
import pytest

from tests.stress.steady_load.sampling import PROXY_SHARE, SEED, Sampler
from tests.support.checks import Finding
from tests.support.tiers import parts
from ztransport_bench.plan import workloads
from ztransport_bench.plan.variants import PLAIN
from ztransport_bench.stats.metrics import P50, SERVER_CPU, THROUGHPUT
from ztransport_bench.testbed.hosts import Hosts
from ztransport_bench.testbed.session import Session

ROWS = {
    "echo_rate": ("cluster-echo", 2_000.0),
    "large_rate": ("cluster-64k", 400.0),
    "publish_rate": ("cluster-publish", 2_000.0),
    "echo": ("cluster-echo", None),
    "deep": ("cluster-echo-x1024", None),
    "json": ("cluster-json", None),
    "large": ("cluster-64k", None),
    "connect": ("connect-128", None),
}
SAME_AS_ANOTHER = ("plain-twin-1", "mtls")
TITLES = {
    THROUGHPUT: "change of throughput, %",
    SERVER_CPU: "added CPU time, µs",
    P50: "added median latency, µs",
    PROXY_SHARE: "proxy's CPU time, % of the servers'",
}
TOLERANCES = {THROUGHPUT: (3, 0), SERVER_CPU: (5, 0.05), P50: (15, 0.15), PROXY_SHARE: (5, 0.1)}
"""In a figure's unit, and as a share of the figure. The larger applies."""
RESAMPLES = 400


@dataclass(frozen=True)
class Difference:
    """One cell in short windows and under steady load. `error` is the ± of their difference."""

    variant: str
    metric: str
    short: float
    steady: float
    error: float
    cycles: int

    @property
    def tolerance(self):
        least, share = TOLERANCES[self.metric]
        return max(least, share * abs(self.steady))

    def finding(self):
        gap = self.short - self.steady
        return Finding(
            f"{self.variant}, {TITLES[self.metric]}",
            f"short {self.short:.1f}, steady {self.steady:.1f}, "
            f"difference {gap:+.1f} ±{self.error:.1f} in {self.cycles} cycles",
            f"within {self.tolerance:.0f}",
            bool(abs(gap) - self.error <= self.tolerance),
            is_count=False,
        )


def _figure(metric, own, plain):
    if metric == PROXY_SHARE:
        return 100 * own
    return 100 * (own / plain - 1) if metric == THROUGHPUT else own - plain


def _differences(cycles, name, metrics, cycles_min):
    """Yield a variant's cells, if it has enough undisturbed cycles."""
    usable = [cycle for cycle in cycles if all({name, PLAIN} <= side.keys() for side in cycle)]
    if len(usable) < cycles_min:
        return
    drawn = np.random.default_rng(SEED).integers(len(usable), size=(RESAMPLES, len(usable)))
    for metric in (one for one in metrics if one in usable[0][0][name]):
        own, plain = (
            np.log([[side[variant].get(metric, 1) for side in cycle] for cycle in usable])
            for variant in (name, PLAIN)
        )
        short, steady = _figure(metric, np.exp(own.mean(0)), np.exp(plain.mean(0)))
        resampled = _figure(metric, np.exp(own[drawn].mean(1)), np.exp(plain[drawn].mean(1)))
        yield Difference(name, metric, short, steady, 2 * np.diff(resampled).std(), len(usable))


def _is_known(cells):
    return bool(cells) and all(cell.error <= cell.tolerance for cell in cells)


@pytest.mark.sample("connect")
@pytest.mark.parametrize("row", parts(ROWS))
def test_short_windows_compare_the_variants_as_steady_load_does(row, checks, scale):
    workload, rate = ROWS[row]
    cycles_min = scale(1, 20)
    profile = workloads.profile("brief").resolved(Hosts.local().tools())
    variants = [one for one in profile.variants_of(workload) if one.name not in SAME_AS_ANOTHER]
    metrics = (SERVER_CPU, P50, PROXY_SHARE) if rate else (THROUGHPUT, PROXY_SHARE)
    cells = {one.name: [] for one in variants if one.name != PLAIN}
    cycles = []
    with Session(variants, {profile.work(workload).via}) as session:
        sampler = Sampler(session, profile, workload, rate)
        end = time.monotonic() + scale(1, 300)
        while time.monotonic() < end and not all(map(_is_known, cells.values())):
            unknown = [name for name, own in cells.items() if not _is_known(own)]
            cycles.append(sampler.cycle([PLAIN, *unknown]))
            cells = {name: list(_differences(cycles, name, metrics, cycles_min)) for name in cells}
    checks.add(*(cell.finding() for own in cells.values() for cell in own))
    enough = f"every variant has {cycles_min} undisturbed cycles, of {len(cycles)}"
    checks.add(Finding(enough, met=all(cells.values()), figures={"cycles": cycles}, is_count=False))
