"""Puts a decision into words: what to use, what that costs, and why the others are ruled out."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence

from ztransport_bench.analysis import _choice, _points, _reasons, _staircase
from ztransport_bench.analysis import statistics as st
from ztransport_bench.analysis.decision import Decision, Evidence
from ztransport_bench.analysis.statistics import Scene, Summary
from ztransport_bench.analysis.sweep import CLUSTER_ECHO, MAIN_WORKLOADS, Sweep
from ztransport_bench.plan.variants import EDGE
from ztransport_bench.report import _added_costs, _capacities, _sustained_load, words
from ztransport_bench.report._added_costs import NO_COST, Addition

EXPOSED = "with plaintext behind it"
TOO_LITTLE = "No recommendation: too little was measured."
SAID_ELSEWHERE = (_reasons.MORE_CPU, _reasons.EXPOSED, _reasons.LESS_CAPACITY, _reasons.UNCHECKED)
"""The causes that the sentences on costs, capacities and sustained load already show."""


def text(summary: Summary, decision: Decision) -> str:
    """Format a decision as one paragraph."""
    found = decision._evidence
    sentences = [*(_of_capacity if found.rate is None else _of_rate)(decision)]
    rows = found.sweep.stated.costs if found.sweep.stated else []
    if share := max(map(_points.rejected, rows), default=0):
        sentences.append(f"Up to {words.percent(share)} of the replies were rejections.")
    return " ".join([*sentences, *_how_to_measure(summary, found)])


def _of_capacity(decision: Decision) -> Iterator[str]:
    found, best = decision._evidence, decision.recommended
    sweep, search = found.sweep, found.search
    if not search.variants:
        yield TOO_LITTLE
    yield from _capacities.shares(search)
    if has_verdict := best and not sweep.has_targets:
        yield verdict(decision)
    for name in found.checked:
        opening = "Its" if has_verdict and not best[1:] else f"For {words.way(name)}, the"
        yield from _capacities.limit(search, name, opening)
        yield from _capacities.planning(search, name)
    if has_verdict:
        yield from _costs(decision)
    if search.steps:
        yield from _ruled_out(decision, found.checked)


def _of_rate(decision: Decision) -> Iterator[str]:
    found = decision._evidence
    sweep = found.sweep
    if not found.points:
        yield TOO_LITTLE
        return
    load = f"{found.rate:,.0f} {sweep.noun} a second" if found.rate else "the load"
    load += _capacities.within(sweep)
    if decision.recommended and not sweep.has_targets:
        yield from _of_choice(decision)
    else:
        yield _of_targets(found, load) if sweep.has_targets else _no_choice(found, load)
        names = [name for name in sweep.candidates(sweep.variants) if sweep._sustained(name)]
        # Variants share their handler, so describing one is enough. Targets share nothing.
        for name in names if sweep.has_targets else names[:1]:
            yield from _sustained_load.observed(sweep, name)
        unchecked = [one for one in found.points if one.variant in found.able and not one.unbroken]
        yield from _caveat(found, unchecked[0]) if unchecked else ()
    yield from _ruled_out(decision)


def _of_choice(decision: Decision) -> Iterator[str]:
    """Name the cheapest variant, with the evidence for its p99 and its cost."""
    found, names = decision._evidence, decision.recommended
    sweep, points = found.sweep, (one for one in found.points if one.variant in names)
    best = max(points, key=lambda point: bool(point.unbroken))
    yield verdict(decision)
    if found.rate != ((sweep.stated and sweep.stated.rate) or 0):
        yield f"It carries {found.rate:,.0f} {sweep.noun} a second."
    if sweep.budget_s and decision.sustained_rate:
        subject = f"With {words.way(best.variant)}, the" if names[1:] else "Its"
        yield f"{subject} p99 stays within {words.duration(1e6 * sweep.budget_s)}."
    yield from _sustained_load.observed(sweep, best.variant)
    yield from _caveat(found, best)
    yield from _costs(decision)
    if (large := found.large).best and large.best != names:
        others = " or ".join(_named(sweep, name) for name in large.best)
        yield f"For requests of 64 KiB, use {others}."
    elif tied := [name for name in large.exposed if name not in found.exposed]:
        yield f"At 64 KiB, {_tie(tied)}"


def verdict(decision: Decision) -> str:
    """Name the recommended variants, of which there must be one."""
    found, best = decision._evidence, decision.recommended
    if best[1:] and not _choice.decisive(found.sweep):
        return f"Too few repetitions to choose between {words.listed([*map(words.way, best)])}."
    names = " or ".join(_named(found.sweep, name) for name in best)
    if best[1:]:
        return f"Use {names}: this run shows no difference in their server CPU time."
    if found.sweep.is_cluster and best[0] in (st.TLS, st.MTLS):
        names = f"{names} on every hop"
    if best[0] == st.TLS and st.MTLS in found.able:
        return f"Use {names}, with or without client certificates."
    return f"Use {names}."


def _named(sweep: Sweep, variant: str) -> str:
    is_exposed = sweep.is_cluster and sweep.has_plaintext_inside(variant)
    return f"{words.way(variant)} {EXPOSED}" if is_exposed else words.named(variant)


def _caveat(found: Evidence, point: _points.Point) -> Iterator[str]:
    sweep, passed = found.sweep, found.search.sustained_rate(point.variant)
    costs = sweep.stated.of(point.variant) if sweep.stated else None
    is_checked = bool(point.unbroken or (passed and passed >= (found.rate or 0)))
    return _sustained_load.caveat(costs, sweep.budget_s, is_checked=is_checked)


def _costs(decision: Decision) -> Iterator[str]:
    """State the cost of the choice, and that of the alternatives."""
    found, best = decision._evidence, decision.recommended
    sweep = found.sweep
    subject = _named(sweep, best[0]) if best[1:] else "it"
    scenes = filter(None, (sweep.stated, sweep.closed))
    if scene := next(
        (one for one in scenes if _added_costs.is_comparable(one, st.SERVER_CPU)), None
    ):
        yield from _additions(sweep, scene, best[0], subject)
    if found.exposed:
        yield words.capitalised(_tie(found.exposed))


def _additions(sweep: Sweep, scene: Scene, chosen: str, subject: str) -> Iterator[str]:
    """State what the choice and its alternatives add under one load, which the text names."""
    load = f"At {scene.rate or 0:,.0f} {sweep.noun} a second"
    if not scene.rate:
        load = f"With {held}" if (held := words.concurrency(scene)) else "In closed loop"
    proxy = sweep.proxies[0] or sweep.proxies[1] or sweep.best(EDGE)
    rivals = [name for name in (sweep.best(st.TLS), proxy, sweep.mesh) if name and name != chosen]
    if not (cpu := _added_costs.addition(scene, chosen, st.SERVER_CPU)):
        for name in rivals:
            if share := _choice.saving(scene, chosen, name):
                less = f"{words.percent(share)} less server CPU time"
                yield f"{load} {subject} needs {less} than {_named(sweep, name)}."
        return
    yield f"{load} {subject} {_of_cpu(cpu, sweep.noun[:-1])} on top of plaintext's {cpu.base}."
    if latency := _added_costs.addition(scene, chosen, st.P50):
        yield f"It {_of_latency(latency)} {latency.base}."
    for name in rivals:
        if theirs := _added_costs.addition(scene, name, st.SERVER_CPU):
            yield f"{words.capitalised(_named(sweep, name))} {_of_rival(theirs)}."


def _of_cpu(cpu: Addition, unit: str) -> str:
    if cpu.share is None:
        return f"has {NO_COST} in server CPU time: {cpu.amount}"
    return f"adds {cpu.amount} of server CPU time to a {unit}: {cpu.share}"


def _of_latency(latency: Addition) -> str:
    if latency.share is None:
        return f"has {NO_COST} in latency: {latency.amount} on a median of"
    return f"adds {latency.amount} to a median latency of"


def _of_rival(cpu: Addition) -> str:
    if cpu.share is None:
        return f"has {NO_COST} in CPU time ({cpu.amount})"
    return f"adds {cpu.amount} of CPU time ({cpu.share})"


def _tie(exposed: Sequence[str]) -> str:
    names = words.listed([words.way(name) for name in exposed])
    need, leave = ("need", "leave") if exposed[1:] else ("needs", "leaves")
    return f"{names} {need} about the same CPU time, but {leave} the hop to the broker unencrypted."


def _of_targets(found: Evidence, load: str) -> str:
    """Name the external endpoints that meet the budget. Their CPU use is unknown."""
    named = [
        words.way(point.variant)
        if math.isnan(point.p50_us)
        else f"{words.way(point.variant)} (p50 {words.duration(point.p50_us)})"
        for point in found.points
        if point.variant in found.able
    ]
    if not named:
        return f"No target is shown to carry {load}."
    return f"Use {' or '.join(named)}: {'each' if named[1:] else 'it'} carries {load}."


def _no_choice(found: Evidence, load: str) -> str:
    if not any(point.is_encrypted for point in found.points):
        return "No recommendation: no encrypted variant was measured."
    if found.shortfall is None:
        return f"No encrypted variant is shown to carry {load}."
    best, most = found.shortfall
    return (
        f"No encrypted variant carries {load}. One server with {words.way(best)} reached "
        f"{words.count(most)}/s, so plan for {math.ceil((found.rate or 0) / most):,} or more."
    )


def _ruled_out(decision: Decision, described: Sequence[str] = ()) -> Iterator[str]:
    lists = {"Inconclusive for": decision.inconclusive, "Ruled out:": decision.ruled_out}
    for opening, reasons in lists.items():
        named = [
            f"{words.way(name)} ({words.reason(reason)})"
            for name, reason in reasons.items()
            if reason.cause not in SAID_ELSEWHERE and name not in described
        ]
        yield from [f"{opening} {'; '.join(named)}."] if named else ()


def _how_to_measure(summary: Summary, found: Evidence) -> Iterator[str]:
    """Name the options that measure what the question needs, if the run lacks it."""
    sweep, option = found.sweep, f"--rate {found.rate:.0f}" if found.rate else "--rate"
    if found.rate is None and summary._steps and not found.search.steps:
        budget_s = _staircase.budget_of(summary.manifest)
        searched = f"a p99 of {words.duration(1e6 * budget_s)}" if budget_s else "no budget"
        yield f"The search for capacity followed {searched}: repeat the run with this --p99."
    elif found.is_offered:
        return
    elif summary.manifest["scenario"].get("custom"):
        yield f"For latency, repeat the run with {option}."
    elif sweep.workload == CLUSTER_ECHO:
        yield f"For latency, measure with --pattern cluster {option}."
    elif sweep.workload in ("", *MAIN_WORKLOADS):
        yield f"For latency, measure with {option}."
    else:
        yield f"For latency, measure with --workload {sweep.workload} {option}."
