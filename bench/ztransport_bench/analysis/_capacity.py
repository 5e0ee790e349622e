"""Each variant's capacity, from a staircase or from a list of rates, and the rate to plan with.

Short windows rank the variants, because all of them take that test. Sustained load is a harder one,
which only the recommended variant takes, so it changes no capacity.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass

from ztransport_bench.analysis import _ladder, _points, _reasons, _staircase, intervals
from ztransport_bench.analysis import statistics as st
from ztransport_bench.analysis._ladder import Limit
from ztransport_bench.analysis._reasons import Reason
from ztransport_bench.analysis.statistics import Summary
from ztransport_bench.analysis.sweep import Sweep
from ztransport_bench.plan.variants import TWINS

CHECK_SHARES = (0.6, 0.85)
"""After a staircase, sustained load starts at the lower end of the capacity's interval, but within
these shares of the capacity. Each failure halves it.
"""


@dataclass(frozen=True, slots=True)
class Capacity:
    """A variant's capacity in short windows. It compares variants, and promises no p99.

    `rate` is in messages per second, and None if no rate passed. `share` divides it by that of
    plaintext, or of the first target, and lies between `share_low` and `share_high`. These are the
    95 % interval for `--rate auto`, and for a list of rates what the steps between them leave open.
    A share or bound that the run cannot give is None.
    """

    rate: float | None
    share: float | None = None
    share_low: float | None = None
    share_high: float | None = None


def is_asked(summary: Summary, sweep: Sweep) -> bool:
    """Whether a run asks how much load fits: it has several rates, or a budget and no one rate."""
    scenario = summary.manifest["scenario"]
    asked = scenario.get("rates_asked", ())
    if scenario.get("ladder") and any(step.workload == sweep.workload for step in summary._steps):
        return True
    return len(sweep.rates) > 1 and (len(asked) > 1 or (not asked and sweep.budget_s is not None))


@dataclass(frozen=True, slots=True)
class Search:
    """What a run found about the capacities of one workload.

    `steps` has each variant's staircase. It is empty if there was none for the sweep's budget, and
    `limits`, of the rates that all variants share, then decide.
    """

    sweep: Sweep
    limits: Mapping[str, Limit]
    steps: Mapping[str, list[_staircase.Step]]

    @classmethod
    def of(cls, summary: Summary, sweep: Sweep) -> Search:
        """Collect the evidence for the sweep's workload and budget."""
        has_budget = _staircase.budget_of(summary.manifest) == sweep.budget_s
        own = [step for step in summary._steps if step.workload == sweep.workload and has_budget]
        names = dict.fromkeys([*sweep.variants, *(step.variant for step in own)])
        steps = {name: [step for step in own if step.variant == name] for name in names}
        found = {name: own for name, own in steps.items() if own and name not in TWINS}
        return cls(sweep, _ladder.limits(summary, sweep), found)

    @property
    def variants(self) -> list[str]:
        """The variants that took the test."""
        return list(self.steps or self.limits)

    @property
    def baseline(self) -> str:
        """The variant whose share is 1."""
        return (
            self.sweep.variants[0] if self.sweep.has_targets and self.sweep.variants else st.PLAIN
        )

    def capacity(self, variant: str) -> Capacity:
        """Return a variant's capacity."""
        return self._by_staircase(variant) if self.steps else self._by_ladder(variant)

    def _by_staircase(self, variant: str) -> Capacity:
        if (rate := _staircase.rate(own := self.steps[variant])) is None:
            return Capacity(None)
        if variant == self.baseline:
            return Capacity(rate.median, 1.0, 1.0, 1.0)
        if (share := _staircase.ratio(own, self.steps.get(self.baseline, []))) is None:
            return Capacity(rate.median)
        bounds = (share.low, share.high) if share.generations > 1 else ()
        return Capacity(rate.median, share.median, *bounds)

    def _by_ladder(self, variant: str) -> Capacity:
        own, base = self.limits[variant], self.limits.get(self.baseline)
        if not (own.rate and base and base.rate):
            return Capacity(own.rate or None)
        if own is base:
            return Capacity(own.rate, 1.0, 1.0, 1.0)
        low = own.rate / base.failed.rate if base.failed else None
        high = own.failed.rate / base.rate if own.failed else None
        return Capacity(own.rate, own.rate / base.rate, low, high)

    def ruled_out(self) -> dict[str, Reason]:
        """Return the candidates that do not work, or that clearly carry less than another."""
        names = self.sweep.candidates(self.variants)
        broken = {name: reason for name in names if (reason := self._fault(name))}
        rest = [name for name in names if name not in broken]
        outdone = (name for name in rest if any(self._is_below(name, other) for other in rest))
        return broken | dict.fromkeys(outdone, Reason(_reasons.LESS_CAPACITY))

    def _fault(self, variant: str) -> Reason | None:
        """Return what rules a variant out at any rate."""
        first = self.limits[variant].steps[0].failure if variant in self.limits else None
        has_rate = self.capacity(variant).rate is not None
        # A staircase counts a rejection as a reply, and tolerates a rare failure.
        is_fatal = self.steps and first and first.cause in (_reasons.FAILED, _reasons.REJECTS)
        if is_fatal or not has_rate:
            return first or Reason(_reasons.NO_RATE)
        return None

    def _is_below(self, own: str, other: str) -> bool:
        if not self.steps:
            return self.limits[own].possible_rate < self.limits[other].rate
        found = _staircase.ratio(self.steps[own], self.steps[other])
        return found is not None and found.has_verdict and found.high < 1 - intervals.TIE_SHARE

    def _checks(self, variant: str) -> dict[float, Reason | None]:
        """Return why each of a variant's sustained loads failed, in ascending order of rate."""
        loads = self.sweep._sustained(variant)
        return {rate: _points.failure_of(tail, self.sweep.budget_s) for rate, tail in loads}

    def sustained_rate(self, variant: str) -> float | None:
        """Return the highest rate that passed sustained load, with no failure below it."""
        passed = None
        for rate, failure in self._checks(variant).items():
            if failure:
                break
            passed = rate
        return passed

    def refutation(self, variant: str) -> Reason | None:
        """Return the failure of sustained load at a listed rate that the short windows passed.

        Unless another one passed, those windows are then no evidence for the lower rates either.
        """
        checks = self._checks(variant)
        if self.steps or not checks or self.sustained_rate(variant):
            return None
        rate, failure = next(iter(checks.items()))
        is_met = any(step.rate == rate and not step.failure for step in self.limits[variant].steps)
        return failure if is_met else None

    def next_check(self, variant: str) -> float | None:
        """Return the rate of a variant's next sustained load; None if it needs or can have none."""
        listed = self.limits[variant].steps if variant in self.limits else ()
        is_broken = listed and listed[0].failure and listed[0].failure.cause == _reasons.FAILED
        if is_broken or self.sustained_rate(variant):
            return None
        failed = min(self._checks(variant), default=math.inf)
        if found := _staircase.rate(self.steps.get(variant, [])):
            low, high = (share * found.median for share in CHECK_SHARES)
            rate = failed / 2 if failed < math.inf else min(high, max(low, found.low))
            return float(f"{rate:.2g}")
        lower = [step for step in listed if step.rate < failed]
        rates = [step.rate for step in lower if not step.failure] or [one.rate for one in lower[:1]]
        return max(rates, default=None)
