"""Chooses among the variants that carry a load.

1. A variant that encrypts every hop beats any that does not. A target in plaintext is never
   chosen if an encrypted one was measured.
2. Among equals, the paired comparison of the server side's CPU time at the stated rate decides.
3. The CPU time at full load decides in a tie, and if all fill their core at the stated rate.

TLS and mutual TLS in the process are one answer, which TLS stands for if both carry the load.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

from ztransport_bench.plan.variants import GATEWAY_TLS
from ztransport_bench.stats import intervals, terms
from ztransport_bench.stats import statistics as st
from ztransport_bench.stats.statistics import Scene
from ztransport_bench.stats.sweep import Sweep, paired


class Choice(NamedTuple):
    """The variants that none is cheaper than, and the causes for which the others lose."""

    best: tuple[str, ...] = ()
    losers: Mapping[str, terms.Reason] = {}
    findings: Mapping[str, str] = {}
    """Tie or inconclusive, for each variant that CPU time does not tell from the first `best`."""
    has_verdict: bool = False
    """Whether enough was measured to compare CPU time."""


def choose(sweep: Sweep, able: Sequence[str]) -> Choice:
    """Choose among the variants that are `able` to carry the load."""
    able = [name for name in able if name not in sweep.plaintext_baselines]
    eligible = most_encrypted(sweep, able)
    choice = _choose_by_cpu_time(sweep, eligible)

    # The others lose by their plaintext hop. If they also cost more, that is the reason given.
    losers = dict(choice.losers)
    for name in able:
        if name in eligible:
            continue
        against_best = _choose_by_cpu_time(sweep, [choice.best[0], name])
        is_dearer = choice.has_verdict and name not in against_best.findings
        losers[name] = terms.Reason(terms.MORE_CPU if is_dearer else terms.EXPOSED)
    return choice._replace(losers=losers)


def favourite(sweep: Sweep, names: Collection[str]) -> str | None:
    """Return the one variant to choose: the cheapest of those that encrypt the most."""
    return cheapest(sweep, most_encrypted(sweep, names))


def cheapest(sweep: Sweep, names: Collection[str]) -> str | None:
    """Return the variant with the least CPU time.

    A tie goes to one that encrypts every hop, and then to one that needs no proxy.
    """
    choice = _choose_by_cpu_time(sweep, [name for name in sweep.variants if name in names])
    tied = most_encrypted(sweep, choice.findings or choice.best)
    best = _choose_by_cpu_time(sweep, tied).best
    for name in best:
        if name in (st.TLS, st.MTLS, GATEWAY_TLS):
            return name
    return best[0] if best else None


def is_open(sweep: Sweep, able: Sequence[str], doubtful: Collection[str]) -> bool:
    """Whether a `doubtful` variant would be cheaper. Noise must then not promote another.

    One that leaves a hop in plaintext is no rival of those that do not.
    """
    if sweep.has_targets or not able:
        return False
    names = [*able, *doubtful]
    if not all(map(sweep.has_plaintext_inside, able)):
        names = most_encrypted(sweep, names)
    return cheapest(sweep, names) in doubtful


def most_encrypted(sweep: Sweep, names: Collection[str]) -> list[str]:
    """Keep the variants that encrypt every hop, if there are any."""
    every_hop = [name for name in names if not sweep.has_plaintext_inside(name)]
    return every_hop or list(names)


def _choose_by_cpu_time(sweep: Sweep, able: Sequence[str]) -> Choice:
    if not (sweep.has_cpu_times and able):
        return Choice(tuple(able))
    names = list(able)
    if st.TLS in able and not sweep.has_targets:
        names = [name for name in able if name != st.MTLS]
    scenes = [scene for scene in (sweep.stated, sweep.closed) if scene and _has_verdict(scene)]
    if not scenes:
        return Choice(tuple(names))

    # If only one of the two scenes has a verdict, it plays both parts.
    deciding_scene = scenes[0]
    tie_breaking_scene = scenes[-1]
    if all(deciding_scene.obstacle(name) for name in names):
        deciding_scene = tie_breaking_scene
    tied = _drop_dearer(deciding_scene, names)
    best = _drop_dearer(tie_breaking_scene, tied)

    losers = {}
    for name in able:
        wins_with_tls = name not in names and st.TLS in best
        if name not in best and not wins_with_tls:
            losers[name] = terms.Reason(terms.MORE_CPU)
    findings = {name: _compare_cpu_time(deciding_scene, name, best[0]) for name in tied}
    return Choice(tuple(best), losers, findings, has_verdict=True)


def _has_verdict(scene: Scene) -> bool:
    return any(comparison.ratio.has_verdict for comparison in scene.comparisons)


def _drop_dearer(scene: Scene, names: list[str]) -> list[str]:
    """Drop each variant that is dearer than another, unless none would be left."""

    def is_dearer(name: str) -> bool:
        return any(_compare_cpu_time(scene, name, rival) == terms.DEARER for rival in names)

    kept = [name for name in names if not is_dearer(name)]
    return kept or names


def _compare_cpu_time(scene: Scene, name: str, rival: str) -> str:
    """Say whether a variant is cheaper or dearer than its rival, a tie, or inconclusive."""
    if name == rival:
        return intervals.TIE
    comparison = paired(scene, name, rival, st.SERVER_CPU)
    return comparison.cost if comparison else intervals.INCONCLUSIVE
