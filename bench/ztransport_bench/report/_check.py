"""Puts the outcome of `--check` into one line."""

from __future__ import annotations

from ztransport.cli._terminal import printable
from ztransport_bench.analysis import _gate, _pairs, coverage
from ztransport_bench.analysis.decision import Evidence, decide
from ztransport_bench.analysis.intervals import INCONCLUSIVE
from ztransport_bench.analysis.statistics import Summary
from ztransport_bench.report import _capacities, _pair, _recommendation, words

OPENINGS = {_gate.PASSED: "passed", _gate.FAILED: "failed", INCONCLUSIVE: "cannot tell"}


def of(summary: Summary, pair: _pair.Result | None) -> tuple[str, str]:
    """Return the result, and a line with its reason."""
    decision = decide(summary)
    change = _pairs.conclude(pair.runs, pair.changes).cost if pair else None
    outcome = _gate.of(summary, decision, change)
    match outcome.basis:
        case _gate.RECORD:
            reason = f"{coverage.fault(summary)}."
        case _gate.LOSSES:
            reason = f"messages failed with {words.listed([*map(words.way, outcome.variants)])}."
        case _gate.REJECTIONS:
            reason = _recommendation.of_rejections(decision)
        case _gate.CHANGE:
            reason = pair.sentence() if pair else "the record of the other side is missing."
        case _:
            reason = _of_load(outcome, decision._evidence)
            if outcome.result != _gate.PASSED and coverage._machine(summary) != coverage._QUIET:
                reason += " The machine was not quiet, which may be the cause."
    return outcome.result, printable(f"Check {OPENINGS[outcome.result]}: {reason}")


def _of_load(outcome: _gate.Outcome, evidence: Evidence) -> str:
    if not outcome.variants:
        return "too little was measured."
    load = f"{outcome.rate:,.0f} {evidence.sweep.noun} a second" if outcome.rate else "the load"
    load += _capacities.within(evidence.sweep)
    if outcome.result == _gate.PASSED:
        sustained = [name for name in outcome.variants if evidence.trials[name].sustained_rate]
        names = words.listed([*map(words.way, sustained or outcome.variants)])
        return f"{names} carried {load}{'' if sustained else ', in short windows'}."
    reasons = outcome.variants.items()
    names = words.listed([f"{words.way(name)} ({words.reason(why)})" for name, why in reasons])
    return f"{names} {'did' if outcome.result == _gate.FAILED else 'may'} not carry {load}."
