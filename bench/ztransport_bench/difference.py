"""Two results, compared once. The outputs of `bench compare` take this `Difference`."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from ztransport_bench.changes import pair_analysis, pairs, regressions
from ztransport_bench.changes.findings import Verdict
from ztransport_bench.record import processors, recorded_cores
from ztransport_bench.result import Result
from ztransport_bench.stats.statistics import Summary


@dataclass(frozen=True, slots=True)
class Difference:
    """How run B does against run A."""

    results: tuple[Result, Result]
    verdict: Verdict | None = None
    """None if the runs have different `clients` or numbers of `brokers`: nothing is judged then."""
    brokers: tuple[int, int] = (0, 0)
    clients: tuple[str, str] | None = None
    """The names of the two clients, if they differ. That of the built-in one is empty."""
    is_gated: bool = False
    """Whether a threshold applies."""
    pair: pairs.Pair | None = None
    """The conclusion of `--before`, if the runs are its sides."""


def between(
    a: Result, b: Result, threshold: str | float | None = None, metrics: Sequence[str] = ()
) -> Difference:
    """Compare two runs; `threshold` is in percent.

    It is 10 by default, and none between different machines. Raises BenchError if the runs share
    nothing.
    """
    runs = a.run, b.run
    summaries = a.summary, b.summary
    if brokers := _unequal_brokers(*summaries):
        return Difference((a, b), brokers=brokers)
    if clients := _unequal_clients(*summaries):
        return Difference((a, b), clients=clients)
    is_gate = threshold is not None or bool(metrics)
    environments = [run.manifest["environment"] for run in runs]
    machines_differ = processors.differ(*environments) or processors.clocks_differ(*environments)
    if threshold is None and not machines_differ:
        threshold = regressions.DEFAULT_THRESHOLD_PERCENT
    verdict = regressions.judge(runs, summaries, threshold, metrics, is_gate=is_gate)
    pair = pairs.compare_sides(runs, summaries) if pair_analysis.are_paired(*runs) else None
    return Difference((a, b), verdict, is_gated=threshold is not None, pair=pair)


def _unequal_clients(a: Summary, b: Summary) -> tuple[str, str] | None:
    """Name each run's client, if their code or event loop differs."""
    old, new = a.scenario.client, b.scenario.client
    if all(old.get(key) == new.get(key) for key in ("own_sha256", "loop")):
        return None
    return old.get("name", ""), new.get("name", "")


def _unequal_brokers(a: Summary, b: Summary) -> tuple[int, int] | None:
    """Return each run's number of brokers in the first shared workload in which they differ."""
    shared = {scene.workload for scene in a.scenes} & {scene.workload for scene in b.scenes}
    for workload in sorted(shared):
        brokers_a = recorded_cores.broker_count(a.manifest, workload)
        brokers_b = recorded_cores.broker_count(b.manifest, workload)
        if brokers_a != brokers_b:
            return brokers_a, brokers_b
    return None
