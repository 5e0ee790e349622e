"""Says what encrypting large requests costs. There, the number of encrypted hops decides."""

from __future__ import annotations

from collections.abc import Iterator

from ztransport_bench.analysis import statistics as st
from ztransport_bench.analysis.statistics import Scene
from ztransport_bench.analysis.sweep import Sweep
from ztransport_bench.report import _added_costs, words


def sentences(large: Sweep) -> Iterator[str]:
    """State the CPU time that TLS, a proxy and a mesh add, with the hops that each encrypts."""
    proxy = large.proxies[0] or ""
    own, proxied = (_added(large.stated, name) for name in (st.TLS, proxy))
    if not (own and proxied):
        return
    yield (
        f"At 64 KiB, TLS in the process adds {own} of CPU time for both hops, and "
        f"{words.way(proxy)} {proxied} for the first hop alone."
    )
    if large.mesh and large.stated:
        mesh = _added(large.stated, large.mesh)
        cost = f"adds {mesh}" if mesh else f"is {large.stated._obstacle(large.mesh)}"
        yield f"For both hops, {words.named(large.mesh)} {cost}."


def _added(scene: Scene | None, variant: str) -> str | None:
    more = _added_costs.addition(scene, variant, st.SERVER_CPU)
    return f"{more.amount} µs" if more else None
