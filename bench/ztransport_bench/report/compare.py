"""Two runs side by side, and whether the second is worse than a threshold allows.

Separate runs share no blocks, so a drift of the machine between them shows as a change.
"""

from __future__ import annotations

import html
import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from statistics import median

from ztransport_bench.analysis import bootstrap
from ztransport_bench.analysis import statistics as st
from ztransport_bench.analysis.bootstrap import Estimate
from ztransport_bench.analysis.record import Run
from ztransport_bench.analysis.statistics import Scene, Summary
from ztransport_bench.host.processes import BenchError
from ztransport_bench.report import conditions, words
from ztransport_bench.report.words import Grid

__all__ = ["Change", "RunComparison", "of"]

METRICS = (st.THROUGHPUT, st.P50, st.P99, st.CPU)


@dataclass(frozen=True, slots=True)
class Change:
    """One metric of one variant in both runs, and B over A."""

    title: str
    variant: str
    metric: str
    a: float
    b: float
    ratio: Estimate

    @property
    def is_tie(self) -> bool:
        """Whether the interval includes no change."""
        return self.ratio.low <= 1 <= self.ratio.high

    def is_worse_than(self, threshold: float) -> bool:
        """Whether it is no tie, and worse by more than a share."""
        worse = 1 - self.ratio.median if self.metric == st.THROUGHPUT else self.ratio.median - 1
        return not self.is_tie and worse > threshold


@dataclass(frozen=True, slots=True)
class RunComparison:
    """What two runs have in common, and the changes beyond the threshold."""

    summaries: tuple[Summary, Summary]
    names: tuple[str, str]
    changes: list[Change]
    regressions: list[Change]
    threshold: float

    @property
    def headings(self) -> list[str]:
        """Each run's name and conditions."""
        return [
            line
            for letter, name, one in zip("AB", self.names, self.summaries, strict=True)
            for line in (f"{letter}: {name}", conditions.line(one), *conditions.notes(one))
        ]

    @property
    def tables(self) -> list[tuple[str, Grid]]:
        """A table with its title for each workload and load."""
        rows: dict[str, list[list[str]]] = {}
        for one in self.changes:
            rows.setdefault(one.title, []).append(self._row(one))
        headers = ["variant", "metric", "A", "B", "B vs A", ""]
        return [(title, Grid(headers, own)) for title, own in rows.items()]

    @property
    def verdict(self) -> str:
        """Whether B passes."""
        count, limit = len(self.regressions), f"the threshold of {100 * self.threshold:g} %"
        return f"{count or 'No'} regression{'s' * (count > 1)} beyond {limit}."

    def _row(self, one: Change) -> list[str]:
        show = words.count if one.metric == st.THROUGHPUT else words.duration
        change = "tie" if one.is_tie else words.signed(one.ratio.median)
        return [
            words.way(one.variant),
            {st.THROUGHPUT: "messages/s", st.CPU: "CPU/message"}.get(one.metric, one.metric),
            *map(show, (one.a, one.b)),
            f"{change} {words.bounds(one.ratio)}",
            "REGRESSION" if one in self.regressions else "",
        ]

    def __str__(self) -> str:
        lines = list(map(words.shortened, self.headings))
        for title, grid in self.tables:
            lines += ["", words.shortened(title), *words.aligned(grid)]
        return "\n".join([*lines, "", self.verdict])

    def _repr_html_(self) -> str:
        return f"<pre>{html.escape(str(self))}</pre>"


def of(a: Run, b: Run, threshold: str | float = 10, metrics: Sequence[str] = ()) -> RunComparison:
    """Compare two runs; `threshold` is in percent. Raises BenchError if nothing compares."""
    share = _share(threshold)
    for name in set(metrics) - set(METRICS):
        raise BenchError(f"--metric {name}: choose among {', '.join(METRICS)}")
    summaries = st.summarise(a), st.summarise(b)
    changes = [one for pair in _scenes(*summaries) for one in _changes((a, b), pair)]
    present = {one.metric for one in changes}
    judged = set(metrics) or {st.THROUGHPUT if st.THROUGHPUT in present else st.CPU}
    if missing := sorted(judged - present):
        what = missing[0] if changes else "workload and variant"
        raise BenchError(
            f"{a.path} and {b.path} have no {what} in common: measure both with the same "
            "workload, variants and --rate"
        )
    worse = [one for one in changes if one.metric in judged and one.is_worse_than(share)]
    return RunComparison(summaries, (_name(a), _name(b)), changes, worse, share)


def _share(threshold: str | float) -> float:
    try:
        share = float(str(threshold).strip().removesuffix("%")) / 100
    except ValueError:
        share = math.nan
    if not 0 <= share < math.inf:
        raise BenchError(f"--threshold {threshold}: give a percentage, such as 5")
    return share


def _name(run: Run) -> str:
    commit = str(run.manifest["environment"].get("commit") or "")[:7]
    return ", ".join(filter(None, (run.manifest.get("label"), str(run.path), commit)))


def _scenes(a: Summary, b: Summary) -> Iterator[tuple[Scene, Scene]]:
    """Closed loops of the same workload, then open loops that also have the same rate."""
    theirs = {(one.workload, one.rate): one for one in b.scenes}
    for scene in sorted(a.scenes, key=lambda one: one.load != "closed"):
        if other := theirs.get((scene.workload, scene.rate)):
            yield scene, other


def _changes(runs: tuple[Run, Run], scenes: tuple[Scene, Scene]) -> Iterator[Change]:
    title = " / ".join(dict.fromkeys(map(words.title, scenes)))
    for variant in (costs.variant for costs in scenes[0].costs):
        windows = scenes[0].windows(runs[0], variant), scenes[1].windows(runs[1], variant)
        for metric in METRICS[:1] if scenes[0].load == "closed" else METRICS[1:]:
            a, b = (list(st.by_block(one, metric).values()) for one in windows)
            if a and b:
                ratio = bootstrap.unpaired_ratio(b, a, runs[0].manifest["seed"])
                yield Change(title, variant, metric, median(a), median(b), ratio)
