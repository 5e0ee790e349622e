"""Finds the variants of a `--command` whose cost was still changing while they were measured.

Every start repeats such a drift, so the intervals, whose unit is the start, do not show it.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence

from ztransport_bench.plan.variants import CONTROLS, PLAIN
from ztransport_bench.record import Record, validity
from ztransport_bench.record.scenario import Scenario, scenario_of
from ztransport_bench.record.window import Window
from ztransport_bench.stats import background_work, intervals, metrics
from ztransport_bench.stats.intervals import Round, Values

DRIFT_FACTOR = 1.1
"""A cost drifts if it differs by this factor between early and late windows, beyond all noise."""
COMPILING_SHARE = 0.2
"""A server that starts cold still compiles if this share of its CPU time falls between its windows.
That work comes in bursts, which inflate early and late windows alike.
"""


def variants(manifest: Record, windows: Sequence[Window]) -> list[str]:
    """List the variants whose warm-up ended too early, or whose windows show a drift.

    Records without `Scenario.warm_ups` have none, and so keep their verdicts.
    """
    scenario = scenario_of(manifest)
    if not scenario.warm_ups:
        return []
    names = set(unsettled(scenario))
    for workload in scenario.workloads:
        own = [window for window in windows if window.workload == workload]
        at_first_rate = _at_first_rate(scenario, own)
        names.update(_drifting(at_first_rate))
        # At a low rate, a compiler finishes within the long windows, and only the others show it.
        names.update(_still_compiling(manifest, at_first_rate), _still_compiling(manifest, own))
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


def _still_compiling(manifest: Record, windows: Sequence[Window]) -> Iterator[str]:
    for name, needed in scenario_of(manifest).warm_ups.items():
        own = [window for window in windows if window.variant == name]
        if needed["requests"] and background_work.background_share(own, manifest) > COMPILING_SHARE:
            yield name


def _drifting(windows: Sequence[Window]) -> Iterator[str]:
    """Compare each variant with plaintext in the same rounds, so the machine's speed cancels."""
    costs = {}
    for name in dict.fromkeys(window.variant for window in windows):
        own = [window for window in windows if window.variant == name]
        costs[name] = metrics.by_round(own, metrics.SERVER_CPU)
    baseline = costs.get(PLAIN) or next(iter(costs.values()), {})
    for name, own_costs in costs.items():
        if name not in CONTROLS and _is_drift(_late_over_early(own_costs, baseline), len(costs)):
            yield name


def _late_over_early(costs: Values, baseline: Values) -> dict[Round, float]:
    """Divide the ratio to the baseline in each late round by that in an early one of its start."""
    by_generation = defaultdict[int, list[Round]](list)
    for key in sorted(costs.keys() & baseline.keys()):
        by_generation[key.generation].append(key)
    changes = {}
    for rounds in by_generation.values():
        half = len(rounds) // 2
        for early, late in zip(rounds[:half], rounds[-half:], strict=False):
            changes[late] = costs[late] / baseline[late] / (costs[early] / baseline[early])
    return changes


def _is_drift(changes: Values, among: int) -> bool:
    """Whether the changes show a drift in one `among` several variants.

    A few starts can agree by luck, so the drift must stand out among the single rounds too.
    """
    by_start = intervals.level(changes)
    separate = {Round(number, number): change for number, change in enumerate(changes.values())}
    by_round = intervals.level(separate)
    if by_start is None or by_round is None or by_round.generations < intervals.BLOCKS_MIN:
        return False
    margin = (by_round.high / by_round.median) ** intervals.widening(by_round, among)
    change = max(by_round.median, 1 / by_round.median)
    return by_start.excludes_one and change > DRIFT_FACTOR * margin
