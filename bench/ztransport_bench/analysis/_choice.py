"""Chooses among the variants that carry a load.

The paired comparison of the server side's CPU time at the stated rate decides. In a tie, a variant
with a plaintext inner hop loses, and then full load decides. It also decides if all variants fill
their core at the stated rate. TLS and mutual TLS in the process are one answer.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

from ztransport_bench.analysis import _reasons, intervals
from ztransport_bench.analysis import statistics as st
from ztransport_bench.analysis.statistics import Scene
from ztransport_bench.analysis.sweep import Sweep, paired


class Choice(NamedTuple):
    """The variants that none is cheaper than, and the causes for which the others lose."""

    best: tuple[str, ...] = ()
    losers: Mapping[str, _reasons.Reason] = {}
    findings: Mapping[str, str] = {}
    """Tie or inconclusive, for each variant that CPU time does not tell from the first `best`."""
    has_verdict: bool = False

    @property
    def exposed(self) -> list[str]:
        """The variants that lose only by their plaintext inner hop."""
        return [name for name, reason in self.losers.items() if reason.cause == _reasons.EXPOSED]


def choose(sweep: Sweep, able: Sequence[str]) -> Choice:
    """Choose among the `able` variants."""
    if sweep.has_targets or not able:  # the CPU time of a target is unknown
        return Choice(tuple(able))
    names = [name for name in able if name != st.MTLS or st.TLS not in able]
    scenes = [scene for scene in (sweep.stated, sweep.closed) if scene and _has_verdict(scene)]
    if not scenes:
        return Choice(tuple(names))
    decisive = scenes[-1] if all(map(scenes[0]._obstacle, names)) else scenes[0]
    cheapest = _cheapest(decisive, names)
    encrypted = [name for name in cheapest if not sweep.has_plaintext_inside(name)] or cheapest
    best = _cheapest(scenes[-1], encrypted)
    losers = {}
    for name in able:
        if name in cheapest and name not in encrypted:
            losers[name] = _reasons.Reason(_reasons.EXPOSED)
        elif name not in best and not (name == st.MTLS and st.TLS in best):
            losers[name] = _reasons.Reason(_reasons.MORE_CPU)
    findings = {name: _finding(decisive, name, best[0]) for name in cheapest}
    return Choice(tuple(best), losers, findings, has_verdict=True)


def favourite(sweep: Sweep, names: Collection[str]) -> str | None:
    """Return the cheapest variant. In a tie, that is the one which encrypts up to the process."""
    best = choose(sweep, [name for name in sweep.variants if name in names]).best
    return min(best, key=lambda name: name not in (st.TLS, st.MTLS), default=None)


def is_open(sweep: Sweep, able: Sequence[str], doubtful: Collection[str]) -> bool:
    """Whether a `doubtful` variant would win if it fits. Noise must then not promote another."""
    if sweep.has_targets or not able:
        return False
    return favourite(sweep, [*able, *doubtful]) in doubtful


def _has_verdict(scene: Scene) -> bool:
    return any(comparison.ratio.has_verdict for comparison in scene.comparisons)


def _cheapest(scene: Scene, names: list[str]) -> list[str]:
    def is_dearer(name: str) -> bool:
        return any(_finding(scene, name, rival) == _reasons.DEARER for rival in names)

    return [name for name in names if not is_dearer(name)] or names


def _finding(scene: Scene, name: str, rival: str) -> str:
    if name == rival:
        return intervals.TIE
    comparison = paired(scene, name, rival, st.SERVER_CPU)
    return comparison._cost if comparison else intervals.INCONCLUSIVE
