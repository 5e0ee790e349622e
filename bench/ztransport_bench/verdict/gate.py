"""Reduces a run's decision to the outcome of `--check`: passed, failed or inconclusive.

A decision says which variant to use. A check, which gates a build, asks whether the run has shown
that the program is healthy. It makes these findings, in this order:

1. It fails if a process crashed, if messages failed, or if the user's code failed.
2. It is inconclusive if the run is not finished. Nothing further is judged then.
3. It fails if too many replies were rejections.
4. It is inconclusive if too few blocks are valid.
5. With `--before`, it fails if the change is dearer, and is inconclusive if the comparison is.
6. It passes if one candidate carries the load, or with `--target` if all endpoints do. Otherwise it
   fails, or is inconclusive while a candidate may yet carry it. An endpoint that has answered no
   call is always inconclusive.

The worst finding is the outcome, and the first among equals. So a failure outweighs any doubt, and
a check passes only what the run has shown. `report/check_line.py` puts the outcome into words.

A run without an encrypted variant is judged by its plaintext ones. With `--before`, a crash of the
earlier code is reported, but fails nothing.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Mapping

from ztransport_bench.stats import coverage, missed_messages, terms
from ztransport_bench.stats.intervals import INCONCLUSIVE
from ztransport_bench.stats.statistics import Costs, Scene, Summary
from ztransport_bench.stats.terms import Division, Reason
from ztransport_bench.verdict import crash_log, rate_rules, rate_trials
from ztransport_bench.verdict.judged import Evidence, Judged
from ztransport_bench.verdict.outcomes import (
    CHANGE,
    CRASH,
    EXCEPTION,
    FAILED,
    LOAD,
    LOSSES,
    ORDER,
    PASSED,
    RECORD,
    REJECTIONS,
    Outcome,
)


def judge_run(summary: Summary, judged: Judged, change: str | None) -> Outcome:
    """Judge a run. `change` is the verdict of `--before`."""
    load = _judge_load(summary, judged)
    findings = _list_findings(summary, judged, load, change)
    outcome = worst(findings)._replace(rate=load.rate or _lowest_rate(summary, judged))
    return outcome._replace(closed_loop=_closed_loop_at_fault(summary, outcome))


def worst(outcomes: Iterable[Outcome]) -> Outcome:
    """Return the worst outcome, and the first among equals."""
    return min(outcomes, key=lambda outcome: ORDER.index(outcome.result))


def _list_findings(
    summary: Summary, judged: Judged, load: Outcome, change: str | None
) -> Iterator[Outcome]:
    is_complete = summary.manifest["complete"]
    if crash_log.list_crashes(summary.manifest):
        yield Outcome(FAILED, CRASH)
    if names := _variants_with_losses(summary, load.rate or 0):
        yield Outcome(FAILED, LOSSES, dict.fromkeys(names, Reason(terms.FAILED)))
    if summary.manifest.get("has_raised"):
        yield Outcome(FAILED, EXCEPTION)
    if not is_complete:
        yield Outcome(INCONCLUSIVE, RECORD)
        return
    if judged.rejected_share:
        yield Outcome(FAILED, REJECTIONS)
    if coverage.fault(summary):
        yield Outcome(INCONCLUSIVE, RECORD)
    if "pair" in summary.manifest:
        yield Outcome(_judge_change(change), CHANGE)
    yield load


def _variants_with_losses(summary: Summary, rate: float) -> list[str]:
    """List the variants whose messages failed, except advisory ones."""
    scenario = summary.scenario
    scenes = []
    if summary.manifest["complete"]:
        scenes = [scene for scene in summary.scenes if scenario.judges(scene.rate)]
        scenes += summary.sustained_loads
    # A search for capacity overloads on purpose, above the rate that it finds.
    if scenario.is_rate_sweep:
        scenes = [scene for scene in scenes if (scene.rate or 0) <= rate]
    names = list(crash_log.lost_calls(summary.manifest))
    for scene in scenes:
        names += [costs.variant for costs in scene.costs if costs.failed]
    return [name for name in names if name not in scenario.advisory]


def _judge_change(change: str | None) -> str:
    if not change or change == INCONCLUSIVE:
        return INCONCLUSIVE
    return FAILED if change == terms.DEARER else PASSED


def _judge_load(summary: Summary, judged: Judged) -> Outcome:
    """Variants are alternatives, so one must carry the load. Running endpoints all must."""
    evidence = judged.evidence
    has_targets = evidence.sweep.has_targets
    passed, failed, unsure = _divide_candidates(summary, judged)
    lacks_a_target = has_targets and bool(failed or unsure)
    if passed and not lacks_a_target:
        rate = evidence.rate
        if rate is None:
            rate = _lowest_passed_rate(judged, passed)
        return Outcome(PASSED, LOAD, dict.fromkeys(passed), rate)
    if failed and (has_targets or not unsure or _is_refuted(evidence, failed)):
        return Outcome(FAILED, LOAD, failed, evidence.rate)
    return Outcome(INCONCLUSIVE, LOAD, unsure, evidence.rate)


def _is_refuted(evidence: Evidence, failed: Mapping[str, Reason]) -> bool:
    """Whether a variant failed under sustained load, and none has passed one.

    All variants run the same handler, so that leaves no hope for the inconclusive ones.
    """
    if any(trials.sustained_rate for trials in evidence.trials.values()):
        return False
    return any(evidence.trials[name].sustained for name in failed)


def _divide_candidates(summary: Summary, judged: Judged) -> Division:
    """Divide the variants in question into those that passed, failed, or are inconclusive."""
    evidence = judged.evidence
    # Skipped variants are candidates too, so that plaintext does not stand in for a missing proxy.
    skipped = [key.partition(" ")[0] for key in summary.manifest.get("skipped", {})]
    names = evidence.sweep.candidates([*evidence.trials, *skipped])
    if not any(name in evidence.trials for name in names):
        return Division([], {}, dict.fromkeys(names, Reason(terms.NOT_MEASURED)))
    if evidence.rate == 0 and summary.limits.p99_budget_s:  # A budget needs an open loop.
        return Division([], {}, dict.fromkeys(names, Reason(terms.NOT_OFFERED)))

    passed, failed, unsure = _read_decision(judged, names)
    # A load generator that fell behind says nothing about the server.
    for name, reason in list(failed.items()):
        if reason.cause == terms.GENERATOR_BEHIND:
            unsure[name] = failed.pop(name)
    return Division(passed, failed, unsure)


def _read_decision(judged: Judged, names: list[str]) -> Division:
    """Divide the variants as the decision does, but to lose to a better one is no failure."""
    evidence = judged.evidence
    sweep = evidence.sweep
    failed = {
        name: reason
        for name, reason in judged.ruled_out.items()
        if reason.cause not in terms.OUTDONE
    }
    unsure = dict(judged.inconclusive)
    if any(map(sweep.is_encrypted, names)):
        return Division(list(judged.recommended), failed, unsure)

    # The recommendation does not serve here: it never has plaintext, and need not have all targets.
    if evidence.rate is not None:
        return rate_rules.divide_by_status(list(evidence.points.values()), sweep.budget_s)
    working = [name for name in judged.capacity if name not in failed and name not in unsure]
    return Division(working, failed, unsure)


def _lowest_passed_rate(judged: Judged, names: list[str]) -> float | None:
    """Return the lowest rate that these variants passed, under sustained load if any has."""
    rates = [judged.evidence.trials[name].sustained_rate for name in names]
    if not any(rates):
        rates = [judged.capacity[name].rate for name in names]
    return min((rate for rate in rates if rate), default=None)


def _lowest_rate(summary: Summary, judged: Judged) -> float | None:
    """Return the rate to name for a run that passed none, or that ended before it offered one."""
    sweep = judged.evidence.sweep
    offered = [scene.rate for scene in (*sweep.rates, *sweep.sustained_loads) if scene.rate]
    return min(offered or summary.scenario.rates_asked, default=None)


def _closed_loop_at_fault(summary: Summary, outcome: Outcome) -> Scene | None:
    """Return a closed loop if a check failed by that load's lost messages, and by no others."""
    scenes = []
    for name, reason in outcome.variants.items():
        if reason == Reason(terms.FAILED):
            scenes += rate_trials.failed_scenes(summary, name, outcome.rate or 0)
    if not scenes or any(scene.rate for scene in scenes):
        return None
    return scenes[0]


def judged_p99_us(summary: Summary, judged: Judged, costs: Costs, rate: float) -> float:
    """Return the tightest budget that `--check` would pass for these results at their rate.

    That is 0 if no sustained load has completed a message.
    """
    if rate_trials.breakage(summary, costs.variant, rate) or costs.variant in summary.unanswered:
        return math.inf
    if _exceeds_rejection_limit(judged.evidence, costs):
        return math.inf
    sustained = costs.sustained
    if not (costs.overall and sustained and sustained.p99_us):
        return 0.0
    return missed_messages.p99_us(costs.overall.windows, sustained.windows, sustained.p99_us)


def _exceeds_rejection_limit(evidence: Evidence, costs: Costs) -> bool:
    """Whether the user has set a limit for rejections, and a trial of these results is over it."""
    trials = evidence.trials.get(costs.variant)
    if trials is None or evidence.sweep.rejected_max is None:
        return False
    return any(
        trial.rejection for trial in (*trials.short, *trials.sustained) if trial.costs is costs
    )
