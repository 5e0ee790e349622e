"""Finds the variants of a `--command` whose cost was still changing while they were measured.

Every start repeats such a drift, so the intervals, whose unit is the start, do not show it.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence

from ztransport_bench.plan.variants import CONTROLS, PLAIN
from ztransport_bench.record import validity
from ztransport_bench.record.scenario import Scenario
from ztransport_bench.record.window import Window
from ztransport_bench.stats import intervals, metrics
from ztransport_bench.stats.intervals import Round, Values

DRIFT_FACTOR = 1.1
"""A cost drifts if it differs by this factor between early and late windows, beyond all noise."""


def variants(scenario: Scenario, windows: Sequence[Window]) -> list[str]:
    """List the variants whose warm-up ended too early, or whose windows show a drift.

    Records without `Scenario.warm_ups` have none, and so keep their verdicts.
    """
    if not scenario.warm_ups:
        return []
    names = set(unsettled(scenario))
    for workload in scenario.workloads:
        own = [window for window in windows if window.workload == workload]
        names.update(_drifting(_at_first_rate(scenario, own)))
    return [name for name in scenario.variants if name in names]


def unsettled(scenario: Scenario) -> list[str]:
    """List the variants that start cold, and whose warm-up has not been shown to end that."""
    warm_ups = scenario.warm_ups.items()
    return [name for name, needed in warm_ups if needed["requests"] and not needed["is_settled"]]


def _at_first_rate(scenario: Scenario, windows: Sequence[Window]) -> list[Window]:
    """Keep the windows of the load that a process gets first, when it changes the most."""
    rates = {window.rate_asked for window in windows if window.rate_asked}
    rate = min(rates.intersection(scenario.rates_asked) or rates, default=0.0)
    return [one for one in windows if one.rate_asked == rate and validity.counts(one, rough=True)]


def _drifting(windows: Sequence[Window]) -> Iterator[str]:
    """Compare each variant with plaintext in the same rounds, so the machine's speed cancels."""
    costs = {}
    for name in dict.fromkeys(window.variant for window in windows):
        own = [window for window in windows if window.variant == name]
        costs[name] = metrics.by_round(own, metrics.SERVER_CPU)
    baseline = costs.get(PLAIN) or next(iter(costs.values()), {})
    for name, own_costs in costs.items():
        change = intervals.level(_late_over_early(own_costs, baseline))
        if name in CONTROLS or change is None or change.generations < 2:
            continue
        if change.low > DRIFT_FACTOR or change.high < 1 / DRIFT_FACTOR:
            yield name


def _late_over_early(costs: Values, baseline: Values) -> dict[Round, float]:
    """For each start, divide the ratio to the baseline in its later rounds by that before."""
    by_generation = defaultdict[int, list[Round]](list)
    for key in sorted(costs.keys() & baseline.keys()):
        by_generation[key.generation].append(key)

    def ratio(rounds: Sequence[Round]) -> float:
        return sum(costs[key] for key in rounds) / sum(baseline[key] for key in rounds)

    changes = {}
    for rounds in by_generation.values():
        if half := len(rounds) // 2:
            changes[rounds[0]] = ratio(rounds[-half:]) / ratio(rounds[:half])
    return changes
