"""Chooses among the variants that carry a load.

The paired comparison of the server side's CPU time at the stated rate decides. In a tie, a variant
with a plaintext inner hop loses, and then full load decides. It also decides if all variants fill
their core at the stated rate. TLS and mutual TLS in the process are one answer.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from ztransport_bench.analysis import intervals
from ztransport_bench.analysis import statistics as st
from ztransport_bench.analysis.statistics import Scene
from ztransport_bench.analysis.sweep import Sweep, paired


class Choice(NamedTuple):
    """The cheapest variants, and those that tied with them but have a plaintext inner hop."""

    best: tuple[str, ...] = ()
    exposed: tuple[str, ...] = ()


def choose(sweep: Sweep, able: Sequence[str]) -> Choice:
    """Choose among the `able` variants."""
    names = [name for name in able if name != st.MTLS or st.TLS not in able]
    if not (scenes := decisive(sweep)):
        return Choice(tuple(names))
    rows = filter(None, map(scenes[0].of, names))
    is_full = all(costs.server_is_saturated for costs in rows)
    tied = _cheapest(scenes[-1 if is_full else 0], names)
    kept = [name for name in tied if not sweep.has_plaintext_inside(name)] or tied
    exposed = tuple(name for name in tied if name not in kept)
    return Choice(tuple(_cheapest(scenes[-1], kept)), exposed)


def decisive(sweep: Sweep) -> list[Scene]:
    """List the results that have enough blocks for a verdict, the stated rate's first."""
    scenes = filter(None, (sweep.stated, sweep.closed))
    return [scene for scene in scenes if any(own.ratio.has_verdict for own in scene.comparisons)]


def _cheapest(scene: Scene, names: list[str]) -> list[str]:
    return [own for own in names if not any(saving(scene, other, own) for other in names)] or names


def saving(scene: Scene, own: str, other: str) -> float:
    """The share of `other`'s server CPU time that `own` saves; 0 unless that is significant."""
    found = paired(scene, own, other, st.SERVER_CPU) if own != other else None
    if found is None or found.finding != intervals.DIFFERENCE:
        return 0.0
    return max(0.0, 1 - found.ratio.median)
