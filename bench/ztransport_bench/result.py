"""A record, evaluated once. Every output takes this `Result`, and none applies a rule itself."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from functools import cached_property

from ztransport_bench.changes import pairs
from ztransport_bench.record import Run
from ztransport_bench.record.limits import limits_of
from ztransport_bench.stats import size_groups, statistics
from ztransport_bench.stats.statistics import Costs, Summary
from ztransport_bench.stats.sweep import Sweep, main_sweep, sweep_of
from ztransport_bench.verdict import gate
from ztransport_bench.verdict.decision import combine_sizes, decide
from ztransport_bench.verdict.judged import Judged
from ztransport_bench.verdict.outcomes import Outcome
from ztransport_bench.verdict.sizing import Sizing, estimate_servers


@dataclass(frozen=True)
class Result:
    """A run's figures and all that is concluded from them.

    Each conclusion is drawn when an output first needs it, and then kept. `rate` and `budget_s`
    replace the run's own question.
    """

    run: Run
    summary: Summary
    rate: float | None = None
    budget_s: float | None = None
    _by_workload: dict[str, Judged] = field(default_factory=dict, init=False, compare=False)

    @cached_property
    def sweep(self) -> Sweep:
        """The figures of the workload that the summary leads with."""
        return main_sweep(self.summary)

    @cached_property
    def sizes(self) -> dict[int, Result]:
        """With `--sizes`, the result of each size alone, in ascending order."""
        parts = size_groups.split_by_size(self.summary)
        return {size: replace(self, summary=part) for size, part in parts.items()}

    @cached_property
    def size_sweeps(self) -> size_groups.Sweeps:
        """The figures of each of `sizes`."""
        return {size: part.sweep for size, part in self.sizes.items()}

    @cached_property
    def main(self) -> Judged:
        """The run's decision: that of `sweep`, or the one that holds for all `sizes`."""
        if self.sizes:
            return combine_sizes([part.main for part in self.sizes.values()])
        return self.of_workload(self.sweep.workload)

    @cached_property
    def change(self) -> pairs.Pair | None:
        """With `--before`, the comparison with the earlier side. Raises BenchError."""
        return pairs.with_earlier_side(self.run, self.summary)

    @cached_property
    def check(self) -> Outcome:
        """The outcome of `--check`; with `sizes`, the worst of theirs. Raises BenchError."""
        if self.sizes:
            return gate.worst(part.check for part in self.sizes.values())
        cost = self.change.conclusion.cost if self.change else None
        return gate.judge_run(self.summary, self.main, cost)

    @cached_property
    def sizing(self) -> Sizing | None:
        """The servers that `rate` needs; None if the run has no rate to plan with."""
        if self.rate is None:
            return None
        return estimate_servers(self.asking(budget_s=self.budget_s).main, self.rate)

    def of_workload(self, workload: str) -> Judged:
        """Return the decision for one workload alone."""
        if workload not in self._by_workload:
            sweep = sweep_of(self.summary, workload)
            self._by_workload[workload] = decide(self.summary, self.rate, self.budget_s, sweep)
        return self._by_workload[workload]

    def judged_p99_us(self, workload: str, costs: Costs, rate: float) -> float:
        """Return the tightest budget that `--check` would pass for a variant's costs at a rate."""
        return gate.judged_p99_us(self.summary, self.of_workload(workload), costs, rate)

    def asking(self, rate: float | None = None, budget_s: float | None = None) -> Result:
        """Put another question to the same figures: a reader's rate and budget for the p99."""
        return replace(self, rate=rate, budget_s=budget_s)


def evaluate(run: Run, p99_s: float | None = None, rejected_max: float | None = None) -> Result:
    """Evaluate a run, by default against its own limits. Raises BenchError."""
    return Result(run, statistics.summarise(run, limits_of(run.manifest, p99_s, rejected_max)))
