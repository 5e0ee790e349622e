"""Says how much work a proxy on another core would take off the server's own core.

The figure comes from the closed loop. At a low rate, a server that shares its core with a proxy
looks cheaper than in plaintext, because the proxy has woken the core.
"""

from __future__ import annotations

import math
from collections.abc import Iterator

from ztransport_bench.report import selection
from ztransport_bench.report.format import words
from ztransport_bench.report.text import size_tables
from ztransport_bench.result import Result
from ztransport_bench.stats import terms
from ztransport_bench.stats.statistics import Comparison
from ztransport_bench.stats.sweep import Sweep, sweep_of


def sentence(result: Result) -> str:
    """State the relief in the main workload, or else the largest in another; empty without any."""
    sweep = result.sweep
    if not result.sizes and (relief := _relief(sweep)):
        server = _server(sweep, relief)
        return (
            f"If {server}'s own core is your limit, use {_proxy(relief)} on another "
            f"core: at full load, it takes {_share(relief)} of the work off {server}."
        )
    reliefs = {where: relief for where, other in _others(result) if (relief := _relief(other))}
    if not reliefs:
        return ""
    where, relief = min(reliefs.items(), key=lambda item: item[1].ratio.median)
    proxy = _proxy(relief).replace("a proxy", "A proxy")
    server = _server(sweep, relief)
    return f"{proxy} on another core would relieve {server} by {_share(relief)} {where}."


def _others(result: Result) -> Iterator[tuple[str, Sweep]]:
    """Yield the sizes of a run, or the other workloads of a default run, each with its phrase."""
    for size, sweep in result.size_sweeps.items():
        yield f"at {size_tables.size_name(size)}", sweep
    if selection.is_default_run(result.summary, result.sweep):
        for workload, phrase in selection.PHRASES.items():
            yield phrase.removesuffix(" messages"), sweep_of(result.summary, workload)


def _relief(sweep: Sweep) -> Comparison | None:
    """Return the server's CPU time behind the best proxy over that with TLS, if clearly lower."""
    scene = sweep.closed
    if scene is None:
        return None
    proxy, _ = sweep.proxies
    for offload in scene.offloads:
        both = [costs for costs in scene.costs if costs.variant in (offload.over, offload.base)]
        did_the_work = not any(costs.failed or costs.unfinished for costs in both)
        if offload.over == proxy and offload.cost == terms.CHEAPER and did_the_work:
            return offload
    return None


def _proxy(relief: Comparison) -> str:
    """Name the proxy. Nobody can deploy the built-in relay, which stands for any proxy."""
    return "a proxy" if relief.over.endswith(":relay") else words.proxy(relief.over)


def _server(sweep: Sweep, relief: Comparison) -> str:
    return sweep.program or ("the gateway" if relief.metric == "gateway" else "the server")


def _share(relief: Comparison) -> str:
    """Format the saving. A ± that reaches zero would make a clear one look like none."""
    ratio = relief.ratio
    percent = round(100 * (1 - ratio.median))
    reach = max(1, math.ceil(100 * words.reach(ratio)))
    return f"{percent} % ±{reach}" if reach < percent else f"about {percent} %"
