"""Finds from how many requests on a connection a server's own TLS is cheaper than a proxy's.

A variant's CPU time for a request is measured on kept connections, and with a new connection for
each. If a connection carries N requests on average, a request then costs kept + (new - kept) / N.
The paired test that compares the variants on kept connections is applied to that cost at each N.

The kept figure includes the handshakes of connections that the server ends within a window.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import takewhile
from typing import NamedTuple

from ztransport_bench.plan.variants import rivals_by_own_tls
from ztransport_bench.record import validity
from ztransport_bench.record.scenario import Scenario
from ztransport_bench.record.window import Window
from ztransport_bench.stats import intervals, metrics, terms
from ztransport_bench.stats.intervals import Estimate, Round
from ztransport_bench.stats.metrics import SERVER_CPU
from ztransport_bench.stats.statistics import CONTROL_1, PLAIN, Scene
from ztransport_bench.stats.sweep import Sweep

COUNTS = (*range(1, 100), *range(100, 1_001, 10))
"""The numbers of requests on a connection at which the variants are compared."""
COMPILED_REQUESTS = 10_000
COLD_FACTOR = 2
"""A server whose warm-up takes so many requests compiles its code, and its handshakes are the last
to be warm. Tomcat's still fall by a third from the 2,000th to the 5,000th. So a proxy beats such a
server only if it would also do that with handshakes that cost less by this factor.
"""


@dataclass(frozen=True, slots=True)
class BreakEven:
    """A server's `own` TLS against its `rivals`. A winner is None where the run cannot tell."""

    own: str
    rivals: Sequence[str]
    winners: Sequence[str | None]
    """The winner at each of `COUNTS`."""
    kept: str | None
    """The winner on connections that stay open."""
    requests: int | None
    """The first count at which the estimates favour the same side as on kept connections."""
    has_verdict: bool
    """Whether enough was measured to find a winner."""

    @property
    def new(self) -> str | None:
        """The winner with a new connection for each request."""
        return self.winners[0]

    @property
    def is_uniform(self) -> bool:
        """Whether every count has the same winner, or none has any."""
        return set(self.winners) == {self.kept}

    @property
    def low(self) -> int | None:
        """The count up to which `new` wins, unless it always does."""
        won = _count_leading(self.winners, self.new)
        return COUNTS[won - 1] if self.new and not self.is_uniform else None

    @property
    def high(self) -> int | None:
        """The count from which `kept` wins, unless it always does, or only beyond `COUNTS`."""
        won = _count_leading(self.winners[::-1], self.kept)
        return COUNTS[-won] if self.kept and won and not self.is_uniform else None


def _count_leading(winners: Sequence[str | None], winner: str | None) -> int:
    return len(list(takewhile(lambda other: other == winner, winners)))


class _Rounds(NamedTuple):
    """A variant's rounds at one rate. `new_us` is that of each round's block."""

    kept_us: Mapping[Round, float]
    new_us: Mapping[Round, float]
    counts: Mapping[Round, float]

    def cost_at(self, requests: float) -> dict[Round, float]:
        """Return each round's CPU time for a request, if a connection carries so many."""
        return {key: cost_at(self.kept_us[key], us, requests) for key, us in self.new_us.items()}

    def warmed(self) -> _Rounds:
        """Return these rounds with the least that a handshake may cost once it is compiled."""
        return self._replace(new_us=self.cost_at(COLD_FACTOR))


def cost_at(kept_us: float, new_us: float, requests: float) -> float:
    """Return the CPU time for a request, if a connection carries `requests` on average."""
    return kept_us + (new_us - kept_us) / requests


def new_connection_us(sweep: Sweep, scene: Scene, variant: str) -> float | None:
    """Return a variant's server CPU time for a request on a new connection, at a scene's rate."""
    windows = _new_windows(sweep, scene, variant)
    costs = metrics.by_round(windows, SERVER_CPU)
    mean = intervals.pooled(costs, _counts(windows))
    return mean.median if mean else None


def find(sweep: Sweep, scenario: Scenario, excluded: Collection[str]) -> dict[str, BreakEven]:
    """Compare TLS and mutual TLS in the server with their rivals, at the stated rate.

    The keys are the server's own variants. One takes no part if it does not carry the rate, or if
    its cost has not settled.
    """
    scene = sweep.stated
    if scene is None:
        return {}
    rounds = {}
    for costs in scene.costs:
        name = costs.variant
        if name in (*excluded, *scene.drifting) or scene.obstacle(name) or not costs.overall:
            continue
        kept = [window for window in costs.overall.windows if scene.counts(window)]
        if new := _new_windows(sweep, scene, name):
            rounds[name] = _pair_by_block(kept, new)
    floor = scene.between(CONTROL_1, PLAIN, SERVER_CPU)
    control = floor.ratio if floor else None
    found = {}
    for own, rivals in rivals_by_own_tls(rounds).items():
        found[own] = _compare(own, rivals, rounds, control)
        if scenario.warm_ups.get(own, {}).get("requests", 0) >= COMPILED_REQUESTS:
            warm = _compare(own, rivals, rounds | {own: rounds[own].warmed()}, control)
            both = zip(found[own].winners, warm.winners, strict=True)
            found[own] = replace(found[own], winners=[_agreed(winners) for winners in both])
    return found


def common(parts: Sequence[Mapping[str, BreakEven]]) -> dict[str, BreakEven]:
    """Keep what holds for all of several results, such as the sizes of one run."""
    shared = {}
    for own, first in parts[0].items():
        if not all(own in part for part in parts):
            continue
        each = [part[own] for part in parts]
        by_count = zip(*(one.winners for one in each), strict=True)
        crossings = {one.requests for one in each}
        shared[own] = replace(
            first,
            winners=[_agreed(winners) for winners in by_count],
            kept=_agreed([one.kept for one in each]),
            requests=first.requests if len(crossings) == 1 else None,
            has_verdict=all(one.has_verdict for one in each),
        )
    return shared


def _agreed(winners: Sequence[str | None]) -> str | None:
    return winners[0] if len(set(winners)) == 1 else None


def _new_windows(sweep: Sweep, scene: Scene, variant: str) -> list[Window]:
    """Return the usable windows of new connections that go with a scene.

    A block has only one, so disturbed ones count too. Their noise widens the intervals.
    """
    if not scene.rate:
        return []
    rates = [window.rate for window in sweep.new_connections if window.rate >= scene.rate]
    rate = min(rates, default=None)
    return [
        window
        for window in sweep.new_connections
        if (window.variant, window.rate) == (variant, rate) and is_served(window)
    ]


def is_served(window: Window) -> bool:
    """Whether all requests got their usual reply. One that is shed is cheaper."""
    return validity.counts(window, rough=True) and not (window.errors or window.shed)


def _counts(windows: Sequence[Window]) -> dict[Round, float]:
    return {metrics.round_of(window): window.count for window in windows}


def _pair_by_block(kept: Sequence[Window], new: Sequence[Window]) -> _Rounds:
    kept_us = metrics.by_round(kept, SERVER_CPU)
    by_block = {key.block: us for key, us in metrics.by_round(new, SERVER_CPU).items()}
    new_us = {key: by_block[key.block] for key in kept_us if key.block in by_block}
    return _Rounds(kept_us, new_us, _counts(kept))


def _compare(
    own: str, rivals: Sequence[str], rounds: Mapping[str, _Rounds], control: Estimate | None
) -> BreakEven:
    by_count = [_ratios(own, rivals, rounds, count) for count in (*COUNTS, math.inf)]
    *winners, kept = (_winner(own, ratios, control) for ratios in by_count)
    *sides, kept_side = (all(one.median > 1 for one in ratios.values()) for ratios in by_count)
    # Between two ends without a winner, noise alone may make the estimates cross.
    crosses = winners[0] != kept and sides[0] != kept_side and kept_side in sides
    return BreakEven(
        own,
        rivals,
        winners,
        kept,
        requests=COUNTS[sides.index(kept_side)] if crosses else None,
        has_verdict=any(ratio.has_verdict for ratio in by_count[0].values()),
    )


def _ratios(
    own: str, rivals: Sequence[str], rounds: Mapping[str, _Rounds], requests: float
) -> dict[str, Estimate]:
    """Divide each rival's CPU time by that of the server's own TLS."""
    own_us = rounds[own].cost_at(requests)
    ratios = {}
    for name in rivals:
        rival = rounds[name]
        ratio = intervals.pooled(rival.cost_at(requests), rival.counts, own_us, rounds[own].counts)
        if ratio:
            ratios[name] = ratio
    return ratios


def _winner(own: str, ratios: Mapping[str, Estimate], control: Estimate | None) -> str | None:
    """Own TLS wins if it beats every rival. Otherwise the cheapest that beats it wins."""
    costs = {
        name: intervals.cost(intervals.finding(ratio, control), ratio.median)
        for name, ratio in ratios.items()
    }
    if set(costs.values()) == {terms.DEARER}:
        return own
    cheaper = [name for name, cost in costs.items() if cost == terms.CHEAPER]
    return min(cheaper, key=lambda name: ratios[name].median, default=None)
