"""Synthetic runs of a cluster, with variants for every hop and for the first hop only."""

import itertools
from pathlib import Path

from tests.support.bench_runs import manifest, window
from ztransport_bench.host.placement import assigned
from ztransport_bench.record import Run
from ztransport_bench.stats import statistics

GATEWAY, NGINX, MESH = "gateway-tls", "proxy-tls:nginx", "proxy-sidecars:nginx"
ECHO, RATE, BUDGET_S = "cluster-echo", 1_000, 0.005
CPU_US = {"plain": 100, GATEWAY: 110, "tls": 125, "mtls": 125, NGINX: 170, MESH: 280}
CHEAP_PROXY = CPU_US | {"tls": 220, "mtls": 220}
EVERY_HOP = ("tls", "mtls", MESH)
OTHERS = {"cluster-64k": 400, "cluster-replicated": 1_000}


def measured(name, block, rate, us, ms=1, work=ECHO, seconds=0.2):
    own = {"costs": {"broker": us}, "latencies_ns": [ms * 10**6] * 200, "workload": work}
    own |= {"load": "open" if rate else "closed", "count": round(seconds * (rate or 1e6 / us))}
    facts = {"rate_asked": rate, "generation": block, "in_flight": None if rate else 64}
    return window(name, block, **own) | facts | {"seconds": seconds, "seconds_asked": seconds}


def sustained(name, ms=1, rate=RATE):
    return measured(name, 5, rate, CPU_US[name], ms, seconds=20) | {"unbroken": True}


def run_of(costs=CPU_US, *more, slow=(), rates=(RATE,), others=(), is_named=False, **facts):
    """A cluster's run. The `slow` variants miss the budget at the last of the `rates`."""
    loads = [(ECHO, rate) for rate in (*rates, None)]
    loads += [(work, rate) for work in others for rate in (OTHERS[work], None)]
    windows = []
    for block, (work, rate), name in itertools.product(range(6), loads, costs):
        us = costs[name] * (1 if name == "plain" else 1.01 ** (-1) ** block)
        ms = 9 if name in slow and rate == rates[-1] else 1
        windows.append(measured(name, block, rate, us, ms, work))
    works = [ECHO, *others]
    made = manifest(costs, works, blocks=6) | {"complete": True, "p99_budget_s": BUDGET_S} | facts
    (placed,) = assigned([0, 1], lambda core: {core}, is_cluster=True)
    made["scenario"] |= {"cluster": works, "cluster_placement": placed, "rates_asked": [*rates]}
    made["scenario"]["advisory"] = [] if is_named else [name for name in costs if name == GATEWAY]
    return Run(Path("made"), made, [*windows, *more])


def summary_of(*arguments, **options):
    return statistics.summarise(run_of(*arguments, **options))


def without(*names):
    return {name: us for name, us in CPU_US.items() if name not in names}
