"""Synthetic runs with known latencies, for testing latency budgets."""

import itertools
from pathlib import Path

from tests.support.bench_runs import manifest, window
from ztransport_bench.record import Run
from ztransport_bench.stats import statistics

NGINX = "proxy-tls:nginx"
CPU_US = {"plain": 20, "tls": 24, NGINX: 40}
ONE_RATE = {1_000: (1, 1, 2)}
RATE_SWEEP = {**ONE_RATE, 2_000: (2, 2, 7), 4_000: (7, 8, 20)}
"""The latency in ms of each variant of `CPU_US`, by rate. The budget is 5 ms."""
DISTURBED = {"valid": False, "reasons": ["load: other programs took 45 % of the cores"]}


def measured(name, block, rate, times_ms, seconds=0.2):
    own = {"costs": {"broker": CPU_US[name]}, "latencies_ns": [ms * 10**6 for ms in times_ms]}
    facts = {"rate_asked": rate, "generation": block, "seconds": seconds, "seconds_asked": seconds}
    return window(name, block, workload="custom", count=round(rate * seconds), **own) | facts


def sustained(rate, slow_ms=1, name="tls"):
    return measured(name, 5, rate, [1] * 90 + [slow_ms] * 10, seconds=20) | {"unbroken": True}


def summary_of(*arguments, **options):
    return statistics.summarise(run_of(*arguments, **options))


def run_of(rates, *more, change=lambda one: one, budget_s=0.005, **scenario):
    windows = [
        change(measured(name, block, rate, [ms] * 200))
        for block, (rate, times) in itertools.product(range(6), rates.items())
        for name, ms in zip(CPU_US, times, strict=False)
    ]
    made = manifest(CPU_US, ["custom"], blocks=6) | {"complete": True, "p99_budget_s": budget_s}
    made["scenario"] |= {"rates_asked": list(rates), **scenario}
    return Run(Path("made"), made, [*windows, *more])
