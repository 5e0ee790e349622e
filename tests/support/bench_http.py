"""Synthetic runs of an HTTP server under `--command`."""

import itertools
import random
from pathlib import Path

from tests.support.bench_runs import manifest, window
from ztransport_bench.record import Run
from ztransport_bench.report import answer
from ztransport_bench.result import evaluate

NGINX = "proxy-tls:nginx"
RATE = 100.0
KEPT_US = {"plain": 700, "tls": 900, NGINX: 1_100}
CUSTOM = {
    "handler": {"name": "uvicorn", "loop": None},
    "commands": 2,
    "protocol": "http",
    "method": "GET /items",
    "pattern": "request",
    "via": "broker",
    "connections": 1,
    "window": 64,
    "payload_bytes": 0,
}


def measured(variant, block, rate, cpu_us):
    count = round(rate or 500)
    load = "open" if rate else "closed"
    own = {"costs": {"broker": cpu_us}, "count": count, "latencies_ns": [10**6] * count}
    line = window(variant, block, workload="custom", load=load, **own)
    return line | {"rate_asked": rate, "generation": block, "seconds_asked": 1.0, "opened": 0}


def run_of(kept_us=KEPT_US, *, change=lambda _: None, rates=(RATE, None), noise=0.02, seed=0):
    """Return six blocks, in which the user has asked for `RATE`. `change` may add to a window."""
    source = random.Random(seed)
    windows = []
    for block, rate, variant in itertools.product(range(6), rates, kept_us):
        line = measured(variant, block, rate, kept_us[variant] * source.lognormvariate(0, noise))
        windows.append(line | (change(line) or {}))
    made = manifest(kept_us, ["custom"], blocks=6) | {"complete": True}
    made["scenario"] |= {"rates_asked": [RATE], "custom": dict(CUSTOM)}
    return Run(Path("made"), made, windows)


def text_of(run):
    """Return the terminal's summary on one line."""
    return " ".join(str(answer.of(evaluate(run))).split())


def with_new_connections(run, new_us, *, rate=RATE, noise=0.02, seed=1):
    """Add each block's windows of new connections."""
    source = random.Random(seed)
    windows = list(run.windows)
    for block, variant in itertools.product(range(6), new_us):
        line = measured(variant, block, rate, new_us[variant] * source.lognormvariate(0, noise))
        windows.append(line | {"load": "connect", "count": 20, "opened": 20})
    return Run(run.path, run.manifest, windows)
