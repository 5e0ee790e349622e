"""Says whether a default run's advice holds beyond the small messages of its table."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from ztransport_bench.plan.variants import GATEWAY_TLS
from ztransport_bench.report.format import cells, words
from ztransport_bench.report.selection import PHRASES
from ztransport_bench.report.text import cpu_costs, recommendation_text
from ztransport_bench.stats import statistics as st
from ztransport_bench.stats import terms
from ztransport_bench.stats.statistics import Scene, Summary
from ztransport_bench.stats.sweep import (
    CLUSTER_DEEP,
    CLUSTER_LARGE,
    CLUSTER_REPLICATED,
    CONNECT,
    Sweep,
    paired,
    sweep_of,
)
from ztransport_bench.verdict.judged import Judged

_ALWAYS_NAMED = (CLUSTER_REPLICATED, CLUSTER_LARGE)
"""The other workloads are named only if another variant wins in them."""


class _Outcome(NamedTuple):
    """How a chosen variant does against its rival in a workload. It may neither win nor lose."""

    wins: bool
    defeat: str | None = None
    """If it loses, the clause that says so."""


def sentences(summary: Summary, judged: Judged) -> list[str]:
    """Say where the advice also holds, and where it does not."""
    sweep = judged.evidence.sweep
    advised = recommendation_text.advised(judged)
    chosen = _chosen_variants(advised, judged.first_hop)
    won_phrases = []
    doubts = []
    for workload, phrase in PHRASES.items():
        scenes = [scene for scene in summary.scenes if scene.workload == workload]
        # The sentence carries its own doubt, since a full screen may have no space for the note.
        mark = " (rough)" if any(scene.has_rough_cpu for scene in scenes) else ""
        outcomes = []
        for variant in chosen:
            if outcome := _compare_with_rival(sweep, scenes, variant):
                outcomes.append(outcome)
        defeats = [outcome.defeat for outcome in outcomes if outcome.defeat]
        if defeats:
            doubts.append(f"{words.capitalised(phrase)}, {words.listed(defeats)}{mark}.")
        elif workload in _ALWAYS_NAMED and outcomes:
            if all(outcome.wins for outcome in outcomes):
                won_phrases.append(phrase + mark)
            else:
                doubts.append(f"{words.capitalised(phrase)}, no variant clearly wins{mark}.")

    texts = []
    if won_phrases:
        subject = "Both choices also win" if len(chosen) > 1 else "That choice also wins"
        texts.append(f"{subject} {words.listed(won_phrases)}.")
    return [*texts, *doubts, *_with_new_connections(summary, judged)]


def _with_new_connections(summary: Summary, judged: Judged) -> Iterator[str]:
    """Say whether the choice for the first hop also wins if each request has a new connection.

    That workload has no gateway, so TLS in its one server stands for TLS in the gateway.
    """
    sweep = judged.evidence.sweep
    scene = sweep_of(summary, CONNECT).closed
    if scene is None or len(judged.first_hop) != 1:
        return
    (chosen,) = judged.first_hop
    rival = cpu_costs.rival_of(sweep, chosen)
    if rival is None:
        return
    by_stand_in = {st.TLS if name == GATEWAY_TLS else name: name for name in (chosen, rival)}
    if not all(map(scene.of, by_stand_in)):
        return
    stand_in = _winner(scene, *by_stand_in)
    phrase = "with a new connection for each request"
    mark = " (rough)" if scene.has_rough_cpu else ""
    if stand_in is None:
        yield f"On the first hop, no variant clearly wins {phrase}{mark}."
        return
    winner = by_stand_in[stand_in]
    wins = "also wins" if winner == chosen else "wins instead"
    yield f"{words.capitalised(words.named(winner))} {wins} {phrase}{mark}."


def _chosen_variants(advised: tuple[str, ...], first_hop: tuple[str, ...]) -> list[str]:
    """Return the advised variant, and the first hop's if that differs. A tie chooses none."""
    chosen = []
    if len(advised) == 1:
        chosen.append(advised[0])
    if len(first_hop) == 1 and first_hop != advised:
        chosen.append(first_hop[0])
    return chosen


def _compare_with_rival(sweep: Sweep, scenes: Sequence[Scene], chosen: str) -> _Outcome | None:
    """Compare a variant with its rival under a workload's loads; None if no load has both.

    It loses if, under any load, the rival needs less CPU time or alone carries the rate. Otherwise
    it wins if it does that itself under some load.
    """
    rival = cpu_costs.rival_of(sweep, chosen)
    if not rival:
        return None
    scenes_with_both = [scene for scene in scenes if scene.of(chosen) and scene.of(rival)]
    if not scenes_with_both:
        return None
    winners = [_winner(scene, chosen, rival) for scene in scenes_with_both]
    if rival not in winners:
        return _Outcome(wins=chosen in winners)
    defeat = f"{cpu_costs.short_name(sweep, rival)} beats {cpu_costs.name(sweep, chosen)}"
    if chosen in winners:
        # The winner depends on the load, so name the first one under which the rival wins.
        rate = scenes_with_both[winners.index(rival)].rate
        defeat += f" at {rate:,.0f}/s" if rate else " at full load"
    return _Outcome(wins=False, defeat=defeat)


def _winner(scene: Scene, first: str, second: str) -> str | None:
    """Return the better of two variants under one load; None if the run cannot tell."""
    if scene.obstacle(first, second) == terms.NOT_MEASURED:
        return None
    sound = [variant for variant in (first, second) if _is_sound(scene, variant)]
    if len(sound) < 2:
        return sound[0] if sound else None
    comparison = paired(scene, first, second, st.SERVER_CPU)
    if comparison is None:
        return None
    return {terms.CHEAPER: first, terms.DEARER: second}.get(comparison.cost)


def _is_sound(scene: Scene, variant: str) -> bool:
    costs = scene.of(variant)
    return costs is not None and not costs.failed and not scene.obstacle(variant)


def largest_loss(summary: Summary, judged: Judged) -> Iterator[str]:
    """Name the workload in which the choice loses the most throughput, unless the table has it."""
    sweep = judged.evidence.sweep
    advised = recommendation_text.advised(judged)
    if not advised:
        return
    chosen = advised[0]
    closed = [scene for scene in summary.scenes if scene.load == "closed"]
    closed = [scene for scene in closed if scene.workload in (sweep.workload, *PHRASES)]
    scene = max(closed, key=lambda scene: _throughput_loss(scene, chosen), default=None)
    if scene is None or scene.workload in (sweep.workload, CLUSTER_DEEP):
        return
    loss = _throughput_loss(scene, chosen)
    if not loss:
        return
    opening = words.capitalised(PHRASES[scene.workload])
    name = cpu_costs.name(sweep, chosen)
    text = f"{opening}, {name} loses {words.percent(loss)} of plaintext's throughput"
    rival = cpu_costs.rival_of(sweep, chosen)
    if rival and (rivals_loss := _throughput_loss(scene, rival)):
        text += f", and {cpu_costs.short_name(sweep, rival)} loses {words.percent(rivals_loss)}"
    yield f"{text}."


def _throughput_loss(scene: Scene, variant: str) -> float:
    """Return the share of plaintext's throughput that a variant loses; 0 if that may be noise."""
    comparison = scene.between(variant, st.PLAIN, st.THROUGHPUT)
    if comparison is None or not cells.is_significant(comparison):
        return 0
    return max(0, 1 - comparison.ratio.median)
