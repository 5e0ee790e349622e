"""Decides which variant to use. Every report only formats this value.

A run asks one of two questions: which variant carries one rate most cheaply, or how much load each
variant carries. `_points` judges the former and `_capacity` the latter, and `_choice` decides among
the variants that remain.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from typing import Any, NoReturn, TypeVar

from ztransport_bench.analysis import _capacity, _choice, _points, _reasons
from ztransport_bench.analysis import statistics as st
from ztransport_bench.analysis._capacity import Capacity, Search
from ztransport_bench.analysis._choice import Choice
from ztransport_bench.analysis._points import MEETS, MISSES, UNSURE, Point
from ztransport_bench.analysis._reasons import Reason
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
    search: Search
    rate: float | None = None
    """The rate in question, or 0 without one; None if the question is how much load fits."""
    is_offered: bool = True
    """Whether the run has latencies at that rate. If not, throughput alone decided."""
    points: tuple[Point, ...] = ()
    able: tuple[str, ...] = ()
    """The variants among which CPU time decided."""
    exposed: tuple[str, ...] = ()
    large: Choice = field(default_factory=Choice)
    """The choice for requests of 64 KiB, if the run has one."""
    shortfall: tuple[str, float] | None = None
    """If no variant carries the rate: the one that reached the most, and that throughput."""
    checked: tuple[str, ...] = ()
    """The variants whose sustained load the answer needs."""
    to_check: tuple[tuple[str, float], ...] = ()
    """The variants and rates that still lack that load, in the order to measure them."""


@dataclass(frozen=True, slots=True)
class Decision:
    """A run's conclusion. Its mappings are by variant.

    `recommended` has the variant to use, several if they tie, and none if none is shown to fit.
    `ruled_out` and `inconclusive` have the reason for each other encrypted variant, except for
    mutual TLS if it fits too and TLS is recommended. `capacity` is empty unless the run asks how
    much load fits. `sustained_rate` is the rate to plan with: the recommended variant met the
    budget at that rate under sustained load.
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
    search = Search.of(summary, sweep)
    if not rate and _capacity.is_asked(summary, sweep):
        return _by_capacity(search)
    return _at_rate(summary, search, rate or _stated_rate(sweep))


def _stated_rate(sweep: Sweep) -> float:
    return (sweep.stated.rate if sweep.stated else None) or 0.0


def _stating(sweep: Sweep, rate: float) -> Sweep:
    """State the measured rate that is nearest to `rate`, since costs depend on the rate."""
    nearest = min(sweep.rates, key=lambda scene: abs((scene.rate or 0) - rate), default=None)
    return replace(sweep, stated=nearest)


def _chosen(sweep: Sweep, able: Sequence[str]) -> tuple[Choice, dict[str, Reason]]:
    """Choose among the `able` variants, and say why the others lose."""
    if sweep.has_targets or not able:  # the CPU time of a target is unknown
        return Choice(tuple(able)), {}
    choice = _choice.choose(sweep, able)
    kept = (*choice.best, *[st.MTLS] * (st.TLS in choice.best))
    causes = dict.fromkeys(choice.exposed, _reasons.EXPOSED)
    losers = (name for name in able if name not in kept)
    return choice, {name: Reason(causes.get(name, _reasons.MORE_CPU)) for name in losers}


def _by_capacity(search: Search) -> Decision:
    """Recommend the cheapest of the variants that carry the most."""
    sweep, ruled_out = search.sweep, search.ruled_out()
    names = sweep.candidates(search.variants)
    capacity = {name: search.capacity(name) for name in search.variants}
    most = max((capacity[name].rate or 0 for name in names), default=0)
    sweep = _stating(sweep, min(most, _stated_rate(sweep)))
    able = [name for name in names if name not in ruled_out]
    choice, losers = _chosen(sweep, able)
    checked = tuple(names)
    if not sweep.has_targets:  # even if no short window passed, sustained load may find a rate
        checked = (choice.best or _chosen(sweep, names)[0].best)[:1]
    refuted = {name: reason for name in checked if (reason := search.refutation(name))}
    best = tuple(name for name in choice.best if name not in refuted)
    best, unsure = best or tuple(filter(search.sustained_rate, checked)), dict[str, Reason]()
    if refuted and not sweep.has_targets:  # all variants run the same handler, with its pauses
        best, unsure = (), dict.fromkeys(best, Reason(_reasons.UNCHECKED))
    best = tuple(name for name in best if sweep.has_targets or sweep.is_encrypted(name))
    reasons = ruled_out | losers | refuted
    # Every target gets its first check before any gets a second.
    due = sorted(checked, key=lambda name: len(sweep._sustained(name)))
    to_check = tuple((name, rate) for name in due if (rate := search.next_check(name)))
    return Decision(
        recommended=best,
        ruled_out=_Frozen({name: reasons[name] for name in reasons if name not in best}),
        inconclusive=_Frozen(unsure),
        capacity=_Frozen(capacity),
        sustained_rate=search.sustained_rate(best[0]) if best else None,
        _evidence=Evidence(
            sweep,
            search,
            able=tuple(able),
            exposed=choice.exposed,
            checked=checked,
            to_check=to_check,
        ),
    )


def _at_rate(summary: Summary, search: Search, rate: float) -> Decision:
    """Recommend the cheapest of the variants that carry a rate."""
    sweep = search.sweep
    measured = points = _points.at_rate(summary, sweep, rate)
    # In an interrupted round, a variant must not win because it was the first to be measured.
    is_partial = len(points) < len({*sweep.variants} - {*TWINS})
    if not (is_offered := bool(points) and (summary.manifest["complete"] or not is_partial)):
        points = list(_points.by_throughput(summary, sweep, rate))
    sweep = replace(_stating(sweep, rate), budget_s=sweep.budget_s if is_offered else None)
    offered = {one.variant: one for one in points if one.is_encrypted or sweep.has_targets}
    statuses = judged(list(offered.values()), sweep.budget_s)
    able = [name for name, status in statuses.items() if status == MEETS]
    choice, losers = _chosen(sweep, able)
    ruled_out, unsure = (
        {name: _reason(offered[name], sweep) for name in offered if statuses[name] == status}
        for status in (MISSES, UNSURE)
    )
    is_sustained = any(offered[name].unbroken for name in choice.best)
    return Decision(
        recommended=choice.best,
        ruled_out=_Frozen(ruled_out | losers),
        inconclusive=_Frozen(unsure),
        capacity=_Frozen(),
        sustained_rate=rate if is_sustained else None,
        _evidence=Evidence(
            sweep,
            search,
            rate,
            is_offered,
            tuple(points),
            tuple(able),
            choice.exposed,
            large=_at_large_size(summary, sweep, able),
            shortfall=_shortfall(sweep, list(offered.values()), rate),
            to_check=_to_check(search.sweep, measured, rate),
        ),
    )


def judged(points: Sequence[Point], budget_s: float | None) -> dict[str, str]:
    """Classify each point against the budget.

    All variants run the same handler. Once sustained load has failed for one, another must not win
    by its short windows, which would hide the same pause.
    """
    statuses = {point.variant: point.judged(budget_s) for point in points}
    if any(point.unbroken and statuses[point.variant] != MEETS for point in points):
        unchecked = (one.variant for one in points if not one.unbroken)
        statuses |= {name: UNSURE for name in unchecked if statuses[name] == MEETS}
    return statuses


def _reason(point: Point, sweep: Sweep) -> Reason:
    status = point.judged(sweep.budget_s)
    return Reason(_reasons.UNCHECKED) if status == MEETS else _points.reason(point, status)


def _to_check(sweep: Sweep, points: Sequence[Point], rate: float) -> tuple[tuple[str, float], ...]:
    """List each target, or else the most promising variant, unless it has had sustained load."""
    own = {point.variant: point for point in points}
    candidates = sweep.candidates(list(own))
    names = [name for name in candidates if own[name].fault != _reasons.FAILED]
    if sweep.has_targets:
        return tuple((name, rate) for name in names if not own[name].unbroken)
    if any(own[name].unbroken for name in candidates):
        return ()
    carrying = [name for name in names if not own[name].fault]
    hopeful = [name for name in names if own[name].judged(sweep.budget_s) != MISSES]
    best = _choice.choose(sweep, hopeful or carrying or names).best
    return tuple((name, rate) for name in best[:1])


def _at_large_size(summary: Summary, main: Sweep, able: Sequence[str]) -> Choice:
    large = replace(sweep_of(summary, CLUSTER_LARGE), budget_s=None)
    if main.workload == CLUSTER_LARGE or not _choice.decisive(large):
        return Choice()
    points = _points.interleaved(summary, large, _stated_rate(large))
    return _chosen(large, [one.variant for one in points if one.variant in able and not one.fault])[
        0
    ]


def _shortfall(sweep: Sweep, points: Sequence[Point], rate: float) -> tuple[str, float] | None:
    # An overloaded open loop may achieve more than a closed loop with few messages in flight.
    scenes = filter(None, (sweep.closed, *sweep.rates))
    rows = [own for scene in scenes for one in points if (own := scene.of(one.variant))]
    reached = ((one.throughput.median, one.variant) for one in rows if one.throughput)
    most, best = max(reached, default=(math.inf, ""))
    is_known = any(_points.is_exhausted(sweep, one) for one in rows if one.variant == best)
    return (best, most) if is_known and most < rate and all(one.fault for one in points) else None
