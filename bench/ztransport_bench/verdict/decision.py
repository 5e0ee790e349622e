"""Decides which variant to use. Reports get the outcome from a `Result`, and only format it.

These are the rules, in the order in which they apply and in which the code below has them.

1. With `--sizes`, each size is decided alone by the other rules. A variant is recommended only if
   it is at every size, and is ruled out if it fails at any.
2. A run asks one of two questions: which variant carries one rate most cheaply (rules 3 to 6), or
   how much load each variant carries (rules 7 to 10). The candidates are the encrypted variants, or
   the endpoints of `--target`. Plaintext is only the baseline.

At one rate:

3. Each candidate is within the budget, over it, or inconclusive (`rate_rules`).
4. Noise promotes no variant. If the cheapest candidate is inconclusive, or may have failed by
   chance, nothing is recommended.
5. If the cheapest candidate encrypts only the first hop, and only such variants have passed
   sustained load, it is not replaced by one that has passed only short windows.
6. Of the candidates that remain, one that encrypts every hop beats one that does not, and then the
   least CPU time wins (`choice_rules`).

For capacity:

7. A candidate is ruled out if it does not work, or clearly carries less than another
   (`capacity_rules`). A target that has answered no call is inconclusive, as it is at one rate.
8. Of those that remain, one is chosen as in rule 6.
9. Noise promotes no variant. If a cheaper candidate passed no rate, but perhaps by chance, nothing
   is chosen.
10. Sustained load has the last word. A variant that fails it is ruled out. All variants run the
    same handler, so no other takes its place without passing a sustained load of its own.

For both questions:

11. A cluster that measured TLS in the gateway gets a second choice, among the variants that encrypt
    only the first hop. It does not change the recommendation.
12. The recommendation for an HTTP server holds for kept connections. The variants that have not
    failed are also compared for each number of requests on a connection (`stats/break_even.py`).

Both questions start from each variant's trials, which `rate_trials` judges. A decision also says
which sustained load it still lacks (`sustained_rules`). The job measures that, and decides again.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from typing import Any, NoReturn, TypeVar

from ztransport_bench.plan.variants import CONTROLS, GATEWAY_TLS
from ztransport_bench.stats import break_even, size_groups, terms
from ztransport_bench.stats.statistics import Scene, Summary
from ztransport_bench.stats.sweep import Sweep, main_sweep
from ztransport_bench.stats.terms import UNSURE, Division, Reason
from ztransport_bench.verdict import (
    capacity_rules,
    choice_rules,
    rate_rules,
    rate_trials,
    sustained_rules,
)
from ztransport_bench.verdict.capacity_rules import Capacity
from ztransport_bench.verdict.choice_rules import Choice
from ztransport_bench.verdict.judged import Evidence, Judged
from ztransport_bench.verdict.rate_trials import Trials
from ztransport_bench.verdict.sustained_rules import SUSTAINED_LOADS_MAX as SUSTAINED_LOADS_MAX

T = TypeVar("T")


def decide(
    summary: Summary,
    rate: float | None = None,
    budget_s: float | None = None,
    sweep: Sweep | None = None,
) -> Judged:
    """Decide for a rate, p99 budget and workload; by default for those of the run."""
    # Rule 1: each size is decided alone.
    if sweep is None:
        sizes = size_groups.split_by_size(summary)
        if sizes:
            return combine_sizes([decide(part, rate, budget_s) for part in sizes.values()])
        sweep = main_sweep(summary)

    # Rule 2: the run asks one of two questions.
    sweep = replace(sweep, budget_s=budget_s or sweep.budget_s)
    if rate or not sweep.asks_capacity:
        decision = _decide_at_rate(summary, sweep, rate or _stated_rate(sweep))
    else:
        decision = _decide_by_capacity(summary, sweep)

    # Rule 11: a cluster gets a second choice.
    decision = _add_first_hop(decision)

    # Rule 12: an HTTP server gets its break-even.
    return _add_break_evens(summary, decision)


# Rule 1: several sizes


def combine_sizes(decisions: Sequence[Judged]) -> Judged:
    """Combine the decisions of `--sizes` into one that holds for all sizes."""
    verdicts = [
        size_groups.Verdicts(decision.recommended, decision.ruled_out, decision.inconclusive)
        for decision in decisions
    ]
    recommended, ruled_out, inconclusive = size_groups.common_verdicts(verdicts)

    # The job reads its next sustained load from the evidence, so keep a size that lacks one.
    evidence = decisions[0].evidence
    for decision in decisions:
        if decision.evidence.to_sustain:
            evidence = decision.evidence
            break

    break_evens = break_even.common([decision.evidence.break_evens for decision in decisions])
    evidence = replace(evidence, break_evens=break_evens)

    # The rate to plan with is one that a single variant has passed at every size.
    sustained_rate: float = 0
    for name in recommended:
        rates = [decision.evidence.trials[name].sustained_rate or 0 for decision in decisions]
        sustained_rate = max(sustained_rate, min(rates))

    first_hop = list(decisions[0].first_hop)
    for decision in decisions[1:]:
        first_hop = [name for name in first_hop if name in decision.first_hop]

    return Judged(
        recommended=recommended,
        ruled_out=_Frozen(ruled_out),
        inconclusive=_Frozen(inconclusive),
        capacity=_Frozen(),
        sustained_rate=sustained_rate or None,
        evidence=evidence,
        first_hop=tuple(first_hop),
    )


# Rules 3 to 6: one rate


def _decide_at_rate(summary: Summary, sweep: Sweep, rate: float) -> Judged:
    """Recommend the cheapest of the variants that carry a rate."""
    sweep = _with_stated_rate(sweep, rate)
    if not rate:  # A closed loop has no latency to judge.
        sweep = replace(sweep, budget_s=None)
    scenes = _comparable_scenes(summary, sweep)
    trials = rate_trials.judge_variants(summary, replace(sweep, rates=scenes))

    # Rule 3: each candidate is within the budget, over it, or inconclusive.
    points = rate_rules.at_rate(summary, sweep, trials, rate)
    statuses = {name: point.judged(sweep.budget_s) for name, point in points.items()}
    names = sweep.candidates(list(points))
    candidates = [points[name] for name in names if sweep.is_encrypted(name) or sweep.has_targets]
    able, failed, unsure = rate_rules.divide_by_status(candidates, sweep.budget_s)

    # Rule 4: noise promotes no variant.
    failed_points = [points[name] for name in failed]
    noisy = rate_rules.failed_by_noise(failed_points, trials, rate)
    paused = rate_rules.failed_by_pause(failed_points)
    if choice_rules.is_open(sweep, able, [*unsure, *noisy, *paused]):
        unsure |= noisy
        unsure |= dict.fromkeys(able, Reason(terms.RIVAL_UNSURE))
        statuses |= dict.fromkeys(noisy, UNSURE)
        failed = _without(failed, noisy)
        able = []

    # Rule 5: short windows do not replace a variant that has passed sustained load.
    passed_over = _find_passed_over(sweep, trials, able, rate)
    unsure |= dict.fromkeys(passed_over, Reason(terms.NOT_SUSTAINED))
    able = [name for name in able if name not in passed_over]

    # Rule 6: the most encrypted and cheapest variant wins.
    choice = choice_rules.choose(sweep, able)

    is_offered = _is_offered(scenes, rate)
    due = sustained_rules.due_at_rate(sweep, points, noisy) if is_offered else []
    evidence = Evidence(
        sweep=sweep,
        trials=trials,
        choice=choice,
        able=able,
        rate=rate,
        is_offered=is_offered,
        points=points,
        statuses=statuses,
        rejected_share=rate_trials.common_rejected_share(sweep, trials),
        shortfall=rate_rules.find_shortfall(sweep, candidates, rate),
        to_sustain=[(name, rate) for name in due],
    )
    return Judged(
        recommended=choice.best,
        ruled_out=_Frozen({**failed, **choice.losers}),
        inconclusive=_Frozen(unsure),
        capacity=_Frozen(),
        sustained_rate=_proven_rate(evidence),
        evidence=evidence,
    )


def _comparable_scenes(summary: Summary, sweep: Sweep) -> list[Scene]:
    """Leave out an interrupted round, so that no variant wins by being first in it."""
    if summary.manifest["complete"]:
        return sweep.rates
    names = [name for name in sweep.variants if name not in CONTROLS]
    return [scene for scene in sweep.rates if all(map(scene.of, names))]


def _find_passed_over(
    sweep: Sweep, trials: Mapping[str, Trials], able: Sequence[str], rate: float
) -> list[str]:
    """Return the variants that encrypt every hop, if a cheaper proxy had their sustained load.

    That happens in records of earlier releases, which gave this load to the cheapest variant.
    """
    proven = [name for name in able if trials[name].sustained_rate == rate]
    if not proven or not all(map(sweep.has_plaintext_inside, proven)):
        return []
    if choice_rules.cheapest(sweep, able) not in proven:
        return []
    return [name for name in able if not sweep.has_plaintext_inside(name)]


def _is_offered(scenes: Sequence[Scene], rate: float) -> bool:
    """Whether a rate lies between the lowest and the highest of those that were measured."""
    rates = [scene.rate or 0 for scene in scenes]
    return bool(rates) and rates[0] <= rate <= rates[-1]


def _proven_rate(evidence: Evidence) -> float | None:
    """Return the rate to plan with, of the first recommended variant that had sustained load."""
    for name in evidence.choice.best:
        if evidence.points[name].sustained:
            return evidence.trials[name].sustained_rate
    return None


# Rules 7 to 10: capacity


def _decide_by_capacity(summary: Summary, sweep: Sweep) -> Judged:
    """Recommend the cheapest of the variants that carry the most."""
    trials = rate_trials.judge_variants(summary, sweep)
    capacities = capacity_rules.judge_capacities(sweep, trials)
    unanswered = dict.fromkeys(summary.unanswered, Reason(terms.NO_ANSWER))
    candidates = [name for name in sweep.candidates(list(capacities)) if name not in unanswered]

    # Rule 7: a candidate that does not work, or that clearly carries less, is ruled out.
    ruled_out = capacity_rules.ruled_out(sweep, {name: trials[name] for name in candidates})
    able = [name for name in candidates if name not in ruled_out]

    # Rule 8: the most encrypted and cheapest variant is chosen.
    sweep = _with_stated_rate(sweep, _rate_for_costs(sweep, candidates, capacities))
    choice = choice_rules.choose(sweep, able)
    needing_load = sustained_rules.needed_for_capacity(sweep, trials, candidates, choice)

    # Rule 9: noise promotes no variant. The doubtful one gets sustained load, which may settle it.
    noisy = capacity_rules.failed_by_noise(ruled_out, trials)
    unsure = {}
    if choice_rules.is_open(sweep, able, noisy):
        needing_load = [choice_rules.choose(sweep, list(noisy)).best[0]]
        unsure = noisy | dict.fromkeys(able, Reason(terms.RIVAL_UNSURE))
        choice = Choice()

    evidence = Evidence(
        sweep=sweep,
        trials=trials,
        choice=choice,
        able=able,
        findings=capacity_rules.compare_with_baseline(sweep, trials, capacities),
        rejected_share=rate_trials.common_rejected_share(sweep, trials),
        needing_load=needing_load,
        to_sustain=sustained_rules.due_for_capacity(trials, needing_load),
    )

    # Rule 10: sustained load has the last word.
    best, ruled_out, unsure = _apply_sustained_load(
        evidence, {**ruled_out, **choice.losers}, unsure
    )
    return Judged(
        recommended=tuple(best),
        ruled_out=_Frozen(ruled_out),
        inconclusive=_Frozen(unsure | unanswered),
        capacity=_Frozen(capacities),
        sustained_rate=trials[best[0]].sustained_rate if best else None,
        evidence=evidence,
    )


def _rate_for_costs(
    sweep: Sweep, candidates: Sequence[str], capacities: Mapping[str, Capacity]
) -> float:
    """Return the stated rate, or less if none of the most encrypted candidates carries that."""
    with_capacity = [name for name in candidates if capacities[name].rate]
    eligible = choice_rules.most_encrypted(sweep, with_capacity)
    highest_rate = max((capacities[name].rate or 0 for name in eligible), default=0)
    return min(highest_rate, _stated_rate(sweep))


def _apply_sustained_load(
    evidence: Evidence, ruled_out: dict[str, Reason], unsure: dict[str, Reason]
) -> Division:
    """Keep the choice of the short windows, unless sustained load has refuted them."""
    sweep = evidence.sweep
    trials = evidence.trials
    refuted = _find_refuted(sweep, trials)
    candidates = sweep.candidates(list(trials))
    doubts = {name: doubt for name in candidates if (doubt := trials[name].doubt)}
    proven = [name for name in evidence.needing_load if trials[name].sustained_rate]

    # A failed load rules its variant out. A stalled or short one leaves it inconclusive.
    best = [name for name in evidence.choice.best if name not in refuted and name not in doubts]
    unsure = unsure | doubts
    ruled_out = _without(ruled_out, unsure) | refuted

    if sweep.has_targets:  # Targets share no handler, so one's failure says nothing of another.
        best = best or [name for name in proven if name not in sweep.plaintext_baselines]
    else:
        if proven and set(best).isdisjoint(proven):
            # Another variant than the chosen ones has passed, such as the fallback for a cluster.
            unsure |= dict.fromkeys(best, Reason(terms.NOT_SUSTAINED))
            best = proven
        elif not proven and (refuted or doubts):
            # All variants run the same handler. One that tied in short windows would probably meet
            # the same pause, so it cannot be recommended instead.
            for name in evidence.able:
                if name not in ruled_out and name not in doubts:
                    unsure[name] = Reason(terms.NOT_SUSTAINED)
            best = []
        best = [name for name in best if sweep.is_encrypted(name)]

    ruled_out = _without(ruled_out, best)
    return Division(best, ruled_out, _without(unsure, [*best, *ruled_out]))


def _find_refuted(sweep: Sweep, trials: Mapping[str, Trials]) -> dict[str, Reason]:
    """Return the candidates whose sustained load showed a failure that short windows hid."""
    reasons = {}
    for name in sweep.candidates(list(trials)):
        if reason := trials[name].refutation:
            reasons[name] = reason
    return reasons


# Rule 11: the first hop


def _add_first_hop(decision: Judged) -> Judged:
    """Add the choice among the variants that encrypt only the first hop."""
    evidence = decision.evidence
    sweep = evidence.sweep
    names = [name for name in evidence.trials if sweep.has_plaintext_inside(name)]
    if GATEWAY_TLS not in names:  # A proxy must not win only because its rival was not measured.
        return decision

    if evidence.rate is None:
        able, failed, unsure = _divide_by_capacity(evidence, names)
    else:
        able, failed, unsure = _divide_at_rate(evidence, names, evidence.rate)
    is_open = choice_rules.is_open(sweep, able, unsure)
    choice = Choice() if is_open else choice_rules.choose(sweep, able)

    # The decision already has the reasons against its candidates. The others are advisory.
    candidates = sweep.candidates(list(evidence.trials))
    evidence = replace(
        evidence,
        first_hop=choice,
        advisory_ruled_out=_without(failed, [*candidates, *unsure]),
        advisory_inconclusive=_without(unsure, candidates),
    )
    return replace(decision, evidence=evidence, first_hop=choice.best)


def _divide_at_rate(evidence: Evidence, names: Sequence[str], rate: float) -> Division:
    """Divide some variants as rules 3 and 4 do. One that failed by noise is also unsure."""
    points = [point for name, point in evidence.points.items() if name in names]
    able, failed, unsure = rate_rules.divide_by_status(points, evidence.sweep.budget_s)
    failed_points = [evidence.points[name] for name in failed]
    noisy = rate_rules.failed_by_noise(failed_points, evidence.trials, rate)
    return Division(able, failed, unsure | noisy)


def _divide_by_capacity(evidence: Evidence, names: Sequence[str]) -> Division:
    """Divide some variants as rules 7, 9 and 10 do. One that failed by noise is also unsure."""
    trials = evidence.trials
    failed = capacity_rules.ruled_out(evidence.sweep, {name: trials[name] for name in names})
    unsure = capacity_rules.failed_by_noise(failed, trials)
    has_refutation = bool(_find_refuted(evidence.sweep, trials))
    able = []
    for name in names:
        if name in failed:
            continue
        if has_refutation and not trials[name].sustained_rate:
            unsure[name] = Reason(terms.NOT_SUSTAINED)
        else:
            able.append(name)
    return Division(able, failed, unsure)


# Rule 12: the break-even


def _add_break_evens(summary: Summary, decision: Judged) -> Judged:
    reasons = decision.ruled_out.items()
    failed = [name for name, reason in reasons if reason.cause not in terms.OUTDONE]
    break_evens = break_even.find(decision.evidence.sweep, summary.scenario, excluded=failed)
    return replace(decision, evidence=replace(decision.evidence, break_evens=break_evens))


# What the rules share


def _stated_rate(sweep: Sweep) -> float:
    """Return the rate that the summary shows; 0 if the run has only a closed loop."""
    if sweep.stated is None:
        return 0.0
    return sweep.stated.rate or 0.0


def _with_stated_rate(sweep: Sweep, rate: float) -> Sweep:
    """State the measured rate that is nearest to `rate`, since costs depend on the rate."""
    nearest = min(sweep.rates, key=lambda scene: abs((scene.rate or 0) - rate), default=None)
    return replace(sweep, stated=nearest)


def _without(reasons: Mapping[str, Reason], names: Collection[str]) -> dict[str, Reason]:
    return {name: reason for name, reason in reasons.items() if name not in names}


class _Frozen(dict[str, T]):
    """A dictionary that cannot change. Unlike a mapping proxy, it can be copied and pickled."""

    def _refuse(self, *_: Any, **__: Any) -> NoReturn:
        raise TypeError("a decision cannot be changed: make a copy with dict()")

    __setitem__ = __delitem__ = __ior__ = _refuse
    clear = pop = popitem = setdefault = update = _refuse

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (dict(self),)


# The job gets this rule from here, because it may not import the modules of rules.


def next_sustained_rate(trials: Trials) -> float | None:
    """Return the rate of a variant's next sustained load in a search for capacity, if any."""
    return sustained_rules.choose_rate(trials)
