"""Puts a decision into words: what to use, what that costs, and why the others are ruled out."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from ztransport_bench.plan.variants import GATEWAY_TLS
from ztransport_bench.report.format import words
from ztransport_bench.report.text import (
    break_even_text,
    capacity_text,
    cpu_costs,
    miss_notes,
    remedies,
    sustained_load_notes,
)
from ztransport_bench.stats import statistics as st
from ztransport_bench.stats import terms
from ztransport_bench.stats.intervals import TIE
from ztransport_bench.stats.statistics import Summary
from ztransport_bench.stats.sweep import CLUSTER_ECHO, MAIN_WORKLOADS, Sweep
from ztransport_bench.verdict.judged import Choice, Evidence, Judged

IF_EVERY_HOP = "If every hop must be encrypted"
IF_PRIVATE = "If the network behind the gateway is private"
_TOO_LITTLE = "No recommendation: too little was measured."


class Advice(NamedTuple):
    """The sentences of a recommendation, in three parts."""

    main: list[str]
    """The verdict, and then its evidence."""
    first_hop: list[str]
    """The same for a private network behind the gateway; empty without a second choice."""
    remarks: list[str]
    """The sustained load, the variants that are ruled out, and what else to measure."""


def text(summary: Summary, judged: Judged) -> str:
    """Format a decision as one paragraph."""
    main, first_hop, remarks = advice_of(summary, judged)
    return " ".join([*main, *first_hop, *remarks])


def advice_of(summary: Summary, judged: Judged) -> Advice:
    """Word a decision about one rate, or about capacity."""
    evidence = judged.evidence
    if rejections := mostly_rejected_note(judged):
        main = [rejections]
        for variant in evidence.trials:
            main += sustained_load_notes.observed(evidence, variant)
        return Advice(main, [], [])

    if evidence.rate is None:
        main = list(_capacity_sentences(judged))
        # The table of a list of rates has each variant's reason.
        remarks = list(ruled_out(judged)) if evidence.sweep.steps else []
    elif evidence.points:
        main = list(_rate_sentences(judged))
        remarks = [*_p99_evidence(judged), *ruled_out(judged)]
    else:
        main = [_TOO_LITTLE]
        remarks = []
    if summary.background_share:
        remarks += sustained_load_notes.with_background(evidence)
    if terms.Reason(terms.FEW_SAMPLES) in judged.inconclusive.values():
        remarks.append(remedies.more_samples(summary.manifest))
    remarks += some_rejections_note(judged)
    remarks += _how_to_measure(summary, evidence)
    first_hop = list(_first_hop_sentences(judged))
    if not private_verdict(judged):
        return Advice([*main, *first_hop], [], remarks)
    return Advice(main, first_hop, remarks)


def some_rejections_note(judged: Judged) -> Iterator[str]:
    """State the highest share of rejections at the stated rate, if there were any."""
    scene = judged.evidence.sweep.stated
    if scene is None:
        return
    if share := max((costs.rejected_share for costs in scene.costs), default=0):
        yield f"Up to {words.percent(share)} of the replies were rejections."


def mostly_rejected_note(judged: Judged) -> str:
    """Say that the server accepted hardly anything, with the remedy; empty if it did its work."""
    share = judged.rejected_share
    if share is None:
        return ""
    evidence = judged.evidence
    opening = f"{words.percent(share)} of the replies were rejections"
    if evidence.sweep.rejected_max is not None:
        return f"{opening}, which exceeds --rejected-max {100 * evidence.sweep.rejected_max:g}%."
    if _is_mostly_shed(evidence):
        remedy = "The server sheds the load: lower --rate, or raise the server's limit."
    else:
        option = remedies.payload_function(evidence.sweep.workload)
        remedy = f"Send messages that the server accepts: if it rejects duplicates, give {option}."
    return f"{opening}, which confirm no rate and no budget. {remedy}"


def _is_mostly_shed(evidence: Evidence) -> bool:
    """Whether most rejections were `Overloaded`."""
    shed = 0
    rejected = 0
    for trials in evidence.trials.values():
        for trial in (*trials.short, *trials.sustained):
            shed += trial.tail.shed
            rejected += trial.tail.rejected
    return 2 * shed > rejected


def _capacity_sentences(judged: Judged) -> Iterator[str]:
    evidence = judged.evidence
    has_verdict = bool(judged.recommended) and not evidence.sweep.has_targets
    if not judged.capacity:
        yield _TOO_LITTLE
    if has_verdict:
        yield verdict(judged)
    for variant in evidence.needing_load:
        yield from capacity_text.planning(judged, variant)
        yield from capacity_text.limit(judged, variant)
    if evidence.sweep.steps:
        yield from capacity_text.shares(judged)
    elif has_verdict:
        yield from _cost_sentences(judged)


def _rate_sentences(judged: Judged) -> Iterator[str]:
    evidence = judged.evidence
    sweep = evidence.sweep
    if judged.recommended and not sweep.has_targets:
        yield from _choice_sentences(judged)
        return
    load = f"{evidence.rate:,.0f} {sweep.noun} a second" if evidence.rate else "the load"
    load += capacity_text.within(sweep)
    yield _targets_verdict(evidence, load) if sweep.has_targets else _no_choice(judged, load)
    for variant in sweep.candidates(list(evidence.trials)):
        if evidence.trials[variant].sustained:
            yield from sustained_load_notes.observed(evidence, variant)
            # Variants share their handler, so describing one is enough. Targets share nothing.
            if not sweep.has_targets:
                break
    for variant in evidence.able:
        if not evidence.points[variant].sustained:
            yield from sustained_load_notes.caveat(evidence, variant)
            break


def _choice_sentences(judged: Judged) -> Iterator[str]:
    """Name the cheapest variant, with its budget and its cost."""
    evidence = judged.evidence
    sweep = evidence.sweep
    tested = _most_tested(judged)
    stated_rate = sweep.stated.rate if sweep.stated else None
    is_qualified = break_even_text.qualifies(judged)
    is_the_advice = advised(judged) == (tested,) and not is_qualified
    has_met_budget = bool(sweep.budget_s and judged.sustained_rate)
    yield verdict(judged)
    if evidence.rate != (stated_rate or 0):
        yield f"It carries {evidence.rate:,.0f} {sweep.noun} a second."
    if has_met_budget:
        subject = "Its" if is_the_advice else f"With {words.way(tested, sweep.tls_owner)}, the"
        yield f"{subject} p99 stays within {words.duration(1e6 * (sweep.budget_s or 0))}."
    follows_verdict = is_the_advice or not (has_met_budget or is_qualified)
    yield from _cost_sentences(judged, follows_verdict=follows_verdict)


def _most_tested(judged: Judged) -> str:
    """Of several variants that tie, the one that had sustained load has the most to report."""
    points = judged.evidence.points
    return max(judged.recommended, key=lambda variant: bool(points[variant].sustained))


def _p99_evidence(judged: Judged) -> Iterator[str]:
    """Say what the recommended variant's p99 rests on."""
    evidence = judged.evidence
    if judged.recommended and not evidence.sweep.has_targets:
        yield from sustained_load_notes.observed(evidence, _most_tested(judged))
        yield from sustained_load_notes.caveat(evidence, _most_tested(judged))


def _cost_sentences(judged: Judged, *, follows_verdict: bool = False) -> list[str]:
    evidence = judged.evidence
    chosen, *others = advised(judged)
    subject = "it" if follows_verdict and not others else cpu_costs.name(evidence.sweep, chosen)
    return cpu_costs.sentences(evidence, chosen, subject)


def advised(judged: Judged) -> tuple[str, ...]:
    """Return the variants to use. If only those for the first hop fit, that is the one choice."""
    is_exposed = any(map(judged.evidence.sweep.has_plaintext_inside, judged.recommended))
    if is_exposed and judged.first_hop:
        return judged.first_hop
    return judged.recommended


def verdict(judged: Judged) -> str:
    """Name the variants to use, of which there must be one."""
    return break_even_text.with_break_evens(_verdict_on_measured_load(judged), judged)


def _verdict_on_measured_load(judged: Judged) -> str:
    evidence = judged.evidence
    sweep = evidence.sweep
    variants = advised(judged)
    names = " or ".join(words.named(variant, sweep.tls_owner) for variant in variants)
    if sweep.is_cluster and sweep.has_plaintext_inside(variants[0]):
        choice = evidence.first_hop if judged.first_hop else evidence.choice
        separator = ", " if len(variants) > 1 else " "
        return _sentence(sweep, f"use {names}{separator}{cpu_costs.EXPOSED}", variants, choice)
    if sweep.has_two_choices:
        names = "ztransport's TLS" if variants == (st.TLS,) else names
        return _sentence(sweep, f"use {names}", variants, evidence.choice, IF_EVERY_HOP)
    advice = f"use {names}"
    if sweep.is_cluster and variants in ((st.TLS,), (st.MTLS,)):
        advice += " on every hop"
    if variants == (st.TLS,) and st.MTLS in evidence.able:
        advice += ", with or without client certificates"
    return _sentence(sweep, advice, variants, evidence.choice)


def private_verdict(judged: Judged) -> str:
    """Name the choice for the first hop; empty if there is none, or if `verdict` has named it."""
    variants = judged.first_hop
    if variants in ((), advised(judged)):
        return ""
    advice = f"use {' or '.join(map(words.named, variants))}"
    if variants == (GATEWAY_TLS,):
        advice = "terminate TLS in the gateway"
    evidence = judged.evidence
    return _sentence(evidence.sweep, advice, variants, evidence.first_hop, IF_PRIVATE)


def _sentence(
    sweep: Sweep, advice: str, variants: Sequence[str], choice: Choice, condition: str = ""
) -> str:
    """Make a sentence of an advice, and say why it names several variants."""
    if len(variants) > 1 and not choice.has_verdict:
        names = words.listed([cpu_costs.name(sweep, variant) for variant in variants])
        advice = f"there are too few repetitions to choose between {names}"
    elif len(variants) > 1:
        is_tie = all(choice.findings[variant] == TIE for variant in variants)
        finding = "shows no difference in their" if is_tie else "cannot tell which needs less"
        advice += f": this run {finding} server CPU time"
    if condition:
        return f"{condition}, {advice}."
    return f"{words.capitalised(advice)}."


def _first_hop_sentences(judged: Judged) -> Iterator[str]:
    """Give the choice for a private network behind the gateway, with what its variants cost."""
    evidence = judged.evidence
    if advice := private_verdict(judged):
        yield advice
        chosen = judged.first_hop[0]
        subject = "that" if len(judged.first_hop) == 1 else words.named(chosen)
        follows_cost = bool(judged.recommended) and evidence.rate is not None
        is_brief = follows_cost and bool(_cost_sentences(judged))
        yield from cpu_costs.sentences(evidence, chosen, subject, is_brief=is_brief)
    yield from unchecked_first_hop(judged)


def unchecked_first_hop(judged: Judged) -> Iterator[str]:
    """Say that a budget was tested only in short windows for the choice for the first hop."""
    evidence = judged.evidence
    if not evidence.sweep.budget_s or judged.first_hop in ((), judged.recommended):
        return
    if not any(evidence.trials[variant].sustained_rate for variant in judged.first_hop):
        variant = judged.first_hop[0]
        name = words.named(variant)
        yield f"Short windows can hide a pause: to test {name}, give --variant {variant}."


def _targets_verdict(evidence: Evidence, load: str) -> str:
    """Name the external endpoints that meet the budget, and are not known to cost more."""
    names = []
    for point in evidence.points.values():
        if point.variant not in evidence.choice.best:
            continue
        name = words.way(point.variant)
        if not math.isnan(point.p50_us):
            name += f" (p50 {words.duration(point.p50_us)})"
        names.append(name)
    if not names:
        kind = "encrypted target" if evidence.sweep.plaintext_baselines else "target"
        return f"No {kind} is shown to carry {load}."
    subject = "each" if len(names) > 1 else "it"
    cost = ", with the least CPU time" if evidence.choice.losers else ""
    return f"Use {' or '.join(names)}: {subject} carries {load}{cost}."


def _no_choice(judged: Judged, load: str) -> str:
    evidence = judged.evidence
    kind = "variant that encrypts every hop" if judged.first_hop else "encrypted variant"
    if not any(point.is_encrypted for point in evidence.points.values()):
        return "No recommendation: no encrypted variant was measured."
    candidates = evidence.sweep.candidates(list(evidence.points))
    if any(evidence.statuses.get(variant) == terms.MEETS for variant in candidates):
        return f"No recommendation: the cheapest {kind} is not shown to carry {load}."
    if evidence.shortfall is None:
        return f"No {kind} is shown to carry {load}."
    fastest, throughput = evidence.shortfall
    servers = math.ceil((evidence.rate or 0) / throughput)
    name = words.way(fastest, evidence.sweep.tls_owner)
    return (
        f"No {kind} carries {load}. One server with {name} reached "
        f"{words.count(throughput)}/s, so plan for {servers:,} such servers or more."
    )


def ruled_out(judged: Judged) -> Iterator[str]:
    """Name the variants that may not carry the load, and those that do not, with the reasons."""
    evidence = judged.evidence
    inconclusive = {**judged.inconclusive, **evidence.advisory_inconclusive}
    if names := _with_reasons(evidence, inconclusive):
        yield f"The run is inconclusive for {names}."
    if names := _with_reasons(evidence, {**judged.ruled_out, **evidence.advisory_ruled_out}):
        yield f"The run rules out {names}."


def _with_reasons(evidence: Evidence, reasons: Mapping[str, terms.Reason]) -> str:
    parts = []
    for variant, reason in reasons.items():
        if reason.cause in terms.OUTDONE:  # The costs and capacities show those.
            continue
        cause = miss_notes.reason(evidence, variant, reason)
        name = words.way(variant, evidence.sweep.tls_owner)
        parts.append(f"{name} ({cause}){_source(evidence, variant, reason)}")
    return "; ".join(parts)


def _source(evidence: Evidence, variant: str, reason: terms.Reason) -> str:
    """Say where a reason's figure comes from, if not from the windows of the table."""
    if reason.cause == terms.MISSED:
        return " in all windows at that rate"
    is_sustained = any(load.failure == reason for load in evidence.trials[variant].sustained)
    return " under sustained load" if is_sustained and reason.cause == terms.P99 else ""


def _how_to_measure(summary: Summary, evidence: Evidence) -> Iterator[str]:
    """Name the options that measure what the question needs, if the run lacks it."""
    sweep = evidence.sweep
    if evidence.rate is None and sweep.steps and not sweep.is_searched:
        budget_s = sweep.searched_s
        searched = f"a p99 of {words.duration(1e6 * budget_s)}" if budget_s else "no budget"
        yield f"The search for capacity followed {searched}: repeat the run with this --p99."
        return
    if evidence.is_offered or any(evidence.points[variant].sustained for variant in evidence.able):
        return
    if sweep.steps and all(point.fault for point in evidence.points.values()):
        return  # The search has shown that a run at this rate would only overload every variant.
    option = "--rate"
    if evidence.rate:
        option = remedies.rate(evidence.rate, is_rate_sweep=bool(sweep.steps))
    if summary.scenario.custom:
        yield f"For latency, repeat the run with {option}."
    elif sweep.workload == CLUSTER_ECHO:
        yield f"For latency, measure with --pattern cluster {option}."
    elif sweep.workload in ("", *MAIN_WORKLOADS):
        yield f"For latency, measure with {option}."
    else:
        yield f"For latency, measure with --workload {sweep.workload} {option}."
