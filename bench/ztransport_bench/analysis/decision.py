"""Decides which variant to use. Every report only formats this value.

A run asks one of two questions: which variant carries one rate most cheaply, or how much load each
variant carries. `_trials` judges what was measured. From that, `_points` answers the former and
`_capacity` the latter, and `_choice` decides among the variants that remain.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from typing import Any, NoReturn, TypeVar

from ztransport_bench.analysis import _capacity, _choice, _points, _reasons, _trials
from ztransport_bench.analysis._capacity import Capacity
from ztransport_bench.analysis._choice import Choice as Choice
from ztransport_bench.analysis._points import Point as Point
from ztransport_bench.analysis._reasons import MEETS, MISSES, UNSURE, Reason
from ztransport_bench.analysis._trials import Trials as Trials
from ztransport_bench.analysis.statistics import Summary
from ztransport_bench.analysis.sweep import CLUSTER_LARGE, Sweep, main_sweep, sweep_of
from ztransport_bench.plan.variants import TWINS

__all__ = ["Capacity", "Decision", "Reason"]

T = TypeVar("T")


class _Frozen(dict[str, T]):
    """A dictionary that cannot change. Unlike a mapping proxy, it can be copied and pickled."""

    def _refuse(self, *_: Any, **__: Any) -> NoReturn:
        raise TypeError("a decision cannot be changed: make a copy with dict()")

    __setitem__ = __delitem__ = __ior__ = _refuse
    clear = pop = popitem = setdefault = update = _refuse

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (dict(self),)


@dataclass(frozen=True, slots=True)
class Evidence:
    """What a decision rests on, for the reports that explain it."""

    sweep: Sweep
    """The results, with the budget that was applied, and the rate at which costs are compared."""
    trials: Mapping[str, Trials]
    choice: Choice
    able: Sequence[str]
    """The variants among which CPU time decided."""
    rate: float | None = None
    """The rate in question, or 0 without one; None if the question is how much load fits."""
    is_offered: bool = True
    """Whether that rate lies within those that were offered."""
    points: Mapping[str, Point] = field(default_factory=dict)
    statuses: Mapping[str, str] = field(default_factory=dict)
    """Whether each point is within the budget, over it or inconclusive."""
    findings: Mapping[str, str] = field(default_factory=dict)
    """The finding for each share of capacity that a staircase gave."""
    large: Choice = field(default_factory=Choice)
    """The choice for requests of 64 KiB, if the run has one."""
    shortfall: tuple[str, float] | None = None
    """If no variant carries the rate: the one that reached the most, and that throughput."""
    checked: Sequence[str] = ()
    """The variants whose sustained load the answer needs."""
    to_check: Sequence[tuple[str, float]] = ()
    """The variants and rates that still lack that load, in the order to measure them."""


@dataclass(frozen=True, slots=True)
class Decision:
    """A run's conclusion. Its mappings are by variant.

    `recommended` has the variant to use, several if they tie, and none if none is shown to fit.

    `ruled_out` has each encrypted variant that failed, and each that works but lost to a better
    one. `inconclusive` has those for which the run cannot tell. Mutual TLS is in neither if it fits
    too and TLS is recommended.

    `capacity` is empty unless the run asks how much load fits. `sustained_rate` is the rate to plan
    with: the recommended variant met the budget there under sustained load.
    """

    recommended: tuple[str, ...]
    ruled_out: Mapping[str, Reason]
    inconclusive: Mapping[str, Reason]
    capacity: Mapping[str, Capacity]
    sustained_rate: float | None
    _evidence: Evidence = field(repr=False, compare=False)


def as_json(decision: Decision) -> dict[str, Any]:
    """Return a decision as dictionaries and lists."""
    names = ("ruled_out", "inconclusive", "capacity")
    mappings = {
        name: {variant: asdict(value) for variant, value in getattr(decision, name).items()}
        for name in names
    }
    rate = decision.sustained_rate
    return {"recommended": list(decision.recommended), **mappings, "sustained_rate": rate}


def decide(
    summary: Summary,
    rate: float | None = None,
    budget_s: float | None = None,
    sweep: Sweep | None = None,
) -> Decision:
    """Decide for a rate, p99 budget and workload; by default for those of the run."""
    sweep = sweep or main_sweep(summary)
    sweep = replace(sweep, budget_s=budget_s or sweep.budget_s)
    if not rate and sweep._asks_capacity:
        return _by_capacity(sweep, _trials_of(summary, sweep))
    return _at_rate(summary, sweep, rate or _stated_rate(sweep))


def _trials_of(summary: Summary, sweep: Sweep) -> dict[str, Trials]:
    names = dict.fromkeys([*sweep.variants, *(step.variant for step in sweep._steps)])
    return {name: _trials.of(summary, sweep, name) for name in names if name not in TWINS}


def _stated_rate(sweep: Sweep) -> float:
    return (sweep.stated.rate if sweep.stated else None) or 0.0


def _stating(sweep: Sweep, rate: float) -> Sweep:
    """State the measured rate that is nearest to `rate`, since costs depend on the rate."""
    nearest = min(sweep.rates, key=lambda scene: abs((scene.rate or 0) - rate), default=None)
    return replace(sweep, stated=nearest)


def _by_capacity(sweep: Sweep, trials: Mapping[str, Trials]) -> Decision:
    """Recommend the cheapest of the variants that carry the most."""
    baseline = trials.get(sweep._baseline)
    tested = [name for name in trials if trials[name].steps]
    tested = tested or [name for name in trials if trials[name].short]
    capacity = {name: _capacity.of(sweep, trials[name], baseline) for name in tested}
    names = sweep.candidates(tested)
    ruled_out = _capacity.ruled_out(sweep, {name: trials[name] for name in names})
    able = [name for name in names if name not in ruled_out]
    most = max((capacity[name].rate or 0 for name in names), default=0)
    sweep = _stating(sweep, min(most, _stated_rate(sweep)))
    choice = _choice.choose(sweep, able)
    # Even if no short window passed, sustained load may find a rate.
    checked = names if sweep.has_targets else _choice.choose(sweep, able or names).best[:1]
    # Every target gets its first check before any gets a second.
    due = sorted(checked, key=lambda name: len(trials[name].sustained))
    to_check = [(name, rate) for name in due if (rate := _capacity.next_check(trials[name]))]
    findings = {}
    if baseline and sweep._is_searched:
        rivals = (name for name in tested if capacity[name].share and name != sweep._baseline)
        findings = {name: _capacity.finding(trials[name], baseline) for name in rivals}
    evidence = Evidence(
        sweep, trials, choice, able, findings=findings, checked=checked, to_check=to_check
    )
    return _after_sustained_load(evidence, {**ruled_out, **choice.losers}, capacity)


def _after_sustained_load(
    evidence: Evidence, ruled_out: dict[str, Reason], capacity: Mapping[str, Capacity]
) -> Decision:
    """Keep the choice of the short windows, unless sustained load has refuted them."""
    sweep, trials = evidence.sweep, evidence.trials
    candidates = sweep.candidates(list(trials))
    refuted = {name: reason for name in candidates if (reason := trials[name].refutation)}
    ruled_out, unsure = ruled_out | refuted, {}
    best = [name for name in evidence.choice.best if name not in refuted]
    proven = [name for name in evidence.checked if trials[name].sustained_rate]
    if refuted and not proven and not sweep.has_targets:  # all variants share the handler's pauses
        untested = [name for name in evidence.able if name not in ruled_out]
        best, unsure = [], dict.fromkeys(untested, Reason(_reasons.UNCHECKED))
    best = [name for name in best or proven if sweep.has_targets or sweep.is_encrypted(name)]
    for name in best:
        ruled_out.pop(name, None)
    rate = trials[best[0]].sustained_rate if best else None
    return Decision(
        tuple(best), _Frozen(ruled_out), _Frozen(unsure), _Frozen(capacity), rate, evidence
    )


def _at_rate(summary: Summary, sweep: Sweep, rate: float) -> Decision:
    """Recommend the cheapest of the variants that carry a rate."""
    sweep = replace(_stating(sweep, rate), budget_s=sweep.budget_s if rate else None)
    scenes = sweep.rates
    if not summary.manifest["complete"]:  # none must win by being first in an interrupted round
        scenes = [scene for scene in scenes if all(map(scene.of, {*sweep.variants} - {*TWINS}))]
    rates = [scene.rate or 0 for scene in scenes]
    trials = _trials_of(summary, replace(sweep, rates=scenes))
    points = _points.at_rate(summary, sweep, trials, rate)
    statuses = {name: point.judged(sweep.budget_s) for name, point in points.items()}
    candidates = [point for point in points.values() if point.is_encrypted or sweep.has_targets]
    reasons: dict[str, dict[str, Reason]] = {MEETS: {}, MISSES: {}, UNSURE: {}}
    for point in candidates:
        reasons[statuses[point.variant]][point.variant] = _points.reason(point, sweep.budget_s)
    able = list(reasons[MEETS])
    choice = _choice.choose(sweep, able)
    is_offered = bool(rates) and rates[0] <= rate <= rates[-1]
    evidence = replace(
        Evidence(sweep, trials, choice, able, rate, is_offered, points, statuses),
        large=_at_large_size(summary, sweep, able),
        shortfall=_shortfall(sweep, candidates, rate),
        to_check=[(name, rate) for name in _to_check(sweep, points) if is_offered],
    )
    proven = (trials[name].sustained_rate for name in choice.best if points[name].unbroken)
    ruled_out, unsure = _Frozen({**reasons[MISSES], **choice.losers}), _Frozen(reasons[UNSURE])
    return Decision(choice.best, ruled_out, unsure, _Frozen(), next(proven, None), evidence)


def judged(points: Sequence[Point], budget_s: float | None) -> dict[str, str]:
    """Classify each variant's point against a budget: within, over or inconclusive."""
    checked = _points.with_shared_pauses(points, budget_s)
    return {point.variant: point.judged(budget_s) for point in checked}


def _to_check(sweep: Sweep, points: Mapping[str, Point]) -> Sequence[str]:
    """List each target, or else the most promising variant, unless it has had sustained load."""
    candidates = sweep.candidates(list(points))
    working = [name for name in candidates if points[name].fault != _reasons.FAILED]
    if sweep.has_targets:
        return [name for name in working if not points[name].unbroken]
    if any(points[name].unbroken for name in candidates):
        return ()
    carrying = [name for name in working if not points[name].fault]
    hopeful = [name for name in working if points[name].judged(sweep.budget_s) != MISSES]
    return _choice.choose(sweep, hopeful or carrying or working).best[:1]


def _at_large_size(summary: Summary, main: Sweep, able: Sequence[str]) -> Choice:
    large = replace(sweep_of(summary, CLUSTER_LARGE), budget_s=None)
    if main.workload == CLUSTER_LARGE or large.stated is None:
        return Choice()
    points = _points.at_rate(summary, large, _trials_of(summary, large), _stated_rate(large))
    carrying = [name for name in able if name in points and not points[name].fault]
    choice = _choice.choose(large, carrying)
    return choice if choice.has_verdict else Choice()


def _shortfall(sweep: Sweep, points: Sequence[Point], rate: float) -> tuple[str, float] | None:
    # A staircase shows that less than the peak throughput fits the budget.
    if sweep._steps or not all(point.fault for point in points):
        return None
    # An overloaded open loop may achieve more than a closed loop with few messages in flight.
    scenes = filter(None, (sweep.closed, *sweep.rates))
    rows = [costs for scene in scenes for point in points if (costs := scene.of(point.variant))]
    reached = ((costs.throughput.median, costs.variant) for costs in rows if costs.throughput)
    most, best = max(reached, default=(math.inf, ""))
    is_known = any(_points.is_exhausted(sweep, costs) for costs in rows if costs.variant == best)
    return (best, most) if is_known and most < rate else None
