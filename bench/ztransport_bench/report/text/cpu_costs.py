"""States the CPU time that an advice rests on, as percentages of plaintext's."""

from __future__ import annotations

import math

from ztransport_bench.plan.variants import EDGE, GATEWAY_TLS
from ztransport_bench.report.format import words
from ztransport_bench.stats import scene_names, terms
from ztransport_bench.stats import statistics as st
from ztransport_bench.stats.statistics import Scene
from ztransport_bench.stats.sweep import Sweep, paired
from ztransport_bench.verdict.judged import Evidence

EXPOSED = "with plaintext behind it"


def sentences(
    evidence: Evidence, chosen: str, subject: str, *, is_brief: bool = False
) -> list[str]:
    """State what a choice and its rival add, at the stated rate or else at full load.

    `subject` names the choice. A brief sentence follows one that has said what is added.
    """
    sweep = evidence.sweep
    for scene in (sweep.stated, sweep.closed):
        if scene is None:
            continue
        text = added_clause(sweep, scene, chosen, subject, "" if is_brief else " to the CPU time")
        if not text:
            # Without a figure for plaintext, the two may still be compared with each other.
            if saving := _saving(evidence, scene, chosen, subject):
                return [saving]
            continue
        return [_under_load(evidence, scene, text), *_hidden_saving(evidence, chosen)]
    return []


def added_clause(
    sweep: Sweep, scene: Scene, variant: str, subject: str, ending: str, metric: str = st.SERVER_CPU
) -> str:
    """Say what a variant and its rival add to plaintext; empty if they cannot be compared."""
    added = added_percent(scene, variant, metric)
    if not added:
        return ""
    rival = rival_of(sweep, variant)
    rivals = added_percent(scene, rival, metric) if rival else ""
    rival_name = short_name(sweep, rival) if rival else ""
    if added == words.CANNOT_TELL:
        if rivals == words.CANNOT_TELL:
            return f"the run cannot tell what {subject} or {rival_name} adds{ending}"
        clause = f"the run cannot tell what {subject} adds{ending}"
        return f"{clause}, but {rival_name} adds {rivals}" if rivals else clause
    clause = f"{subject} adds {added}{ending}"
    if rivals == words.CANNOT_TELL:
        return f"{clause}, but the run cannot tell what {rival_name} adds"
    return f"{clause}, and {rival_name} adds {rivals}" if rivals else clause


def _hidden_saving(evidence: Evidence, chosen: str) -> list[str]:
    """State the saving that decided, if what the choice and its rival add does not show it.

    Their differences from plaintext may be unclear or alike, or full load has broken a tie.
    """
    sweep = evidence.sweep
    rival = rival_of(sweep, chosen)
    comparison = paired(sweep.stated or sweep.closed, rival or chosen, st.PLAIN, st.SERVER_CPU)
    if rival is None or comparison is None:
        return []
    scene = sweep.stated or sweep.closed
    added = {added_percent(scene, one) for one in (chosen, rival) if scene}
    is_vague = words.CANNOT_TELL in added or len(added) == 1
    choices = (evidence.choice, evidence.first_hop)
    is_tied = any({chosen, rival} <= choice.findings.keys() for choice in choices)
    if comparison.cost == terms.DEARER and not (is_vague or is_tied):
        return []
    for scene in (sweep.stated, sweep.closed):
        if scene and (saving := _saving(evidence, scene, chosen, name(sweep, chosen))):
            return [saving]
    return []


def added_percent(scene: Scene, variant: str, metric: str = st.SERVER_CPU) -> str:
    """Format what a variant adds to a time of plaintext's; empty if they do not compare."""
    comparison = paired(scene, variant, st.PLAIN, metric)
    if comparison is None or scene.obstacle(variant, st.PLAIN):
        return ""
    if variant in scene.drifting or st.PLAIN in scene.drifting:
        return words.CANNOT_TELL
    ratio = comparison.ratio
    percent = round(100 * (ratio.median - 1))
    if not ratio.has_verdict:
        return f"about {percent:,} %" if percent > 0 else ""
    reach = max(1, math.ceil(round(100 * words.reach(ratio), 6)))
    # A ± that reaches zero would make a clear cost look like none.
    if comparison.cost == terms.DEARER and reach < percent:
        return f"{percent:,} % ±{reach:,}"
    if ratio.high >= words.BOUND_MAX:
        return words.CANNOT_TELL
    return f"at most {max(1, math.ceil(100 * (ratio.high - 1))):,} %"


def _saving(evidence: Evidence, scene: Scene, chosen: str, subject: str) -> str:
    """State how much less a choice needs than its rival; empty unless it clearly does."""
    rival = rival_of(evidence.sweep, chosen)
    if rival is None or scene.obstacle(chosen, rival):
        return ""
    comparison = paired(scene, chosen, rival, st.SERVER_CPU)
    if comparison is None or comparison.cost != terms.CHEAPER:
        return ""
    less = words.percent(1 - comparison.ratio.median)
    text = f"{subject} needs {less} less server CPU time than {name(evidence.sweep, rival)}"
    return _under_load(evidence, scene, text)


def _under_load(evidence: Evidence, scene: Scene, clause: str) -> str:
    """Make a sentence of a clause. It names its load, unless that is the rate asked about."""
    if evidence.break_evens:
        clause = f"on kept connections, {clause}"
    if scene.rate and scene.rate == evidence.rate:
        return f"{words.capitalised(clause)}."
    if scene.rate:
        return f"At {scene.rate:,.0f} {evidence.sweep.noun} a second, {clause}."
    if concurrency := scene_names.concurrency(scene):
        return f"With {concurrency}, {clause}."
    return f"At full load, {clause}."


def rival_of(sweep: Sweep, chosen: str) -> str | None:
    """Return the main alternative that encrypts the same hops, if the run has one."""
    proxy = sweep.proxies[0] or sweep.proxies[1] or sweep.best(EDGE)
    for variant in (sweep.best(st.TLS), sweep.best(GATEWAY_TLS), proxy, sweep.mesh):
        if variant and variant != chosen and sweep.choice_of(variant) == sweep.choice_of(chosen):
            return variant
    return None


def name(sweep: Sweep, variant: str) -> str:
    """Name a variant in a sentence, with its plaintext hop unless two choices imply that."""
    if not sweep.has_two_choices and sweep.is_cluster and sweep.has_plaintext_inside(variant):
        return f"{words.way(variant, sweep.tls_owner)} {EXPOSED}"
    return words.named(variant, sweep.tls_owner)


def short_name(sweep: Sweep, variant: str) -> str:
    """Like `name`, but brief for a proxy that no other variant can be taken for."""
    if sweep.has_two_choices and variant == sweep.mesh:
        return "the mesh"
    if (sweep.has_two_choices or not sweep.is_cluster) and variant == sweep.proxies[0]:
        return words.proxy(variant)
    return name(sweep, variant)
