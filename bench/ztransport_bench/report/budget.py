"""The recommendation: which encrypted variant carries a rate within a latency budget, and why.

A variant that fails, is overloaded, saturates its core or rejects what another serves is never
offered. It meets a budget only if the whole interval of its p99 does. Among the rest, the paired
comparison of the server side's CPU time decides. TLS and mutual TLS in the process are one answer.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import numpy as np

from ztransport_bench.analysis import intervals, metrics, validity
from ztransport_bench.analysis import statistics as st
from ztransport_bench.analysis.statistics import Comparison, Costs, Scene, Summary
from ztransport_bench.plan.variants import EDGE, TWINS, VARIANTS
from ztransport_bench.report import overview, words
from ztransport_bench.report.sweep import (
    CLUSTER_JSON,
    MANY_CLIENTS,
    Sweep,
    main_sweep,
    paired,
    sweep_of,
)
from ztransport_bench.report.words import Grid

__all__ = ["Point", "advice", "at_rate", "recommendation"]

MEETS, UNSURE, MISSES = "within", "inconclusive", "over"
FAILED, OVERLOADED, SATURATED = "messages failed", "overloaded", "saturated"
IN_PROCESS = (st.TLS, st.MTLS)
TIMES_MIN = 1.5
"""From this ratio on, a sentence says "times as many" instead of a percentage."""


@dataclass(frozen=True, slots=True)
class Point:
    """A variant's latency and CPU use at one offered rate, NaN if unknown.

    `fault` is the reason why it cannot sustain that rate, if any.
    """

    variant: str
    fault: str | None
    p50_us: float = math.nan
    p99_us: float = math.nan
    p99_low_us: float = math.nan
    p99_high_us: float = math.nan
    cores: float = math.nan
    server_cores: float = math.nan

    @property
    def is_encrypted(self) -> bool:
        """Whether any hop is TLS."""
        return self.variant in VARIANTS and VARIANTS[self.variant].is_encrypted

    def judged(self, budget_s: float | None) -> str:
        """Classify the p99 interval against a budget: within, over or inconclusive."""
        if self.fault is not None:
            return MISSES
        if budget_s is None or self.p99_high_us <= 1e6 * budget_s:
            return MEETS
        return MISSES if self.p99_low_us > 1e6 * budget_s else UNSURE


def at_rate(summary: Summary, rate: float) -> list[Point]:
    """Interpolate each variant's figures at a rate; empty outside the measured rates."""
    sweep = main_sweep(summary)
    below = [one for one in sweep.rates if (one.rate or 0) <= rate][-1:]
    above = [one for one in sweep.rates if (one.rate or 0) >= rate][:1]
    if not below or not above:
        return []
    points, ends = [], below + above
    for variant in (one for one in sweep.variants if one not in TWINS):
        low, high = (scene.of(variant) for scene in ends)
        if low and high:
            columns = zip(_figures(low), _figures(high), strict=True)
            rates = [one.rate or 0 for one in ends]
            figures = (float(np.interp(rate, rates, two)) for two in columns)
            fault = _fault(sweep, high, rate) or _rejects_more(ends[-1], variant)
            has_failed = _has_failed(summary, variant, rates[-1])
            points.append(Point(variant, FAILED if has_failed else fault, *figures))
    return points


def _figures(costs: Costs) -> list[float]:
    """Return the numeric fields of a `Point`, in order, for one measured rate."""
    p99 = costs.p99_us
    figures = [
        *(costs.response_us[0.5], costs.response_us[0.99]),
        *((p99.low, p99.high) if p99 and p99.has_verdict else (None, None)),
        *(costs.cores, costs.server_cores),
    ]
    return [math.nan if one is None else one for one in figures]


def _has_failed(summary: Summary, variant: str, rate: float) -> bool:
    """Whether a variant lost messages in any workload, other than at rates above `rate`."""
    return any(
        costs.failed or not costs.completed or (costs.unfinished and scene.rate is None)
        for scene in summary.scenes
        if (scene.rate or 0) <= rate and (costs := scene.of(variant))
    )


def _fault(sweep: Sweep, costs: Costs, rate: float) -> str | None:
    # Also compare with the closed-loop capacity: a rate just above it builds a backlog too slowly
    # to show in one short measurement.
    capacity = sweep.throughput(costs.variant) if sweep.is_capacity else None
    if costs.is_overloaded or costs.unfinished or (capacity and rate > capacity):
        is_generator = costs.generator_is_saturated and not costs.server_is_saturated
        return "the load generator fell behind" if is_generator else OVERLOADED
    return SATURATED if costs.server_is_saturated else None


def _rejects_more(scene: Scene | None, variant: str) -> str | None:
    """Describe a variant's rejections if another variant serves clearly more of the same load.

    Rejections count as replies, so a proxy that sheds load would otherwise look fast.
    """
    if scene is None or (own := scene.of(variant)) is None:
        return None
    # Two shares of n messages differ by 2 / sqrt(n) in under 1 % of all samples.
    margin = intervals.TIE_SHARE + 2 / math.sqrt(max(1, own.offered))
    served = (one for one in scene.costs if one.completed and not (one.failed or one.unfinished))
    if any(_rejected(own) > _rejected(one) + margin for one in served):
        return f"rejects {words.percent(_rejected(own))}"
    return None


def _rejected(costs: Costs) -> float:
    return costs.rejected / max(1, costs.offered)


def _by_throughput(summary: Summary, rate: float) -> list[Point]:
    """Judge the variants at a rate that was not offered, by their throughput alone."""
    sweep, points = main_sweep(summary), []
    for variant in (one for one in sweep.variants if one not in TWINS):
        if _has_failed(summary, variant, rate):
            points.append(Point(variant, FAILED))
        elif most := sweep.throughput(variant):
            is_full = rate >= validity.SATURATED_SHARE * most
            fault = f"reached {words.count(most)}/s" if is_full else None
            points.append(Point(variant, fault or _rejects_more(sweep.closed, variant)))
    return points


def recommendation(summary: Summary, rate: float | None = None, p99_s: float | None = None) -> str:
    """Recommend a variant for a rate and p99 budget; by default those of the run."""
    sweep = main_sweep(summary)
    p99_s = p99_s or summary.manifest.get("p99_budget_s")
    rate = rate or (sweep.stated.rate if sweep.stated else None) or 0.0
    unmeasured = []
    points = at_rate(summary, rate)
    # In an interrupted round, a variant must not win because it was the first to be measured.
    is_partial = not summary.manifest["complete"] and len(points) < len(
        {*sweep.variants} - {*TWINS}
    )
    if is_partial or not points:
        points = _by_throughput(summary, rate)
        option = f"--rate {rate:.0f}" if rate else "--rate"
        unmeasured, p99_s = [f"For latency, measure with {option}."], None
    if not points:
        return " ".join(["No recommendation: too little was measured.", *unmeasured])
    load = f"{rate:,.0f} {sweep.noun} a second" if rate else "the load"
    load += f" with p99 within {words.duration(1e6 * p99_s)}" if p99_s else ""
    offered = [one for one in points if one.is_encrypted or sweep.has_targets]
    able = [one for one in offered if one.judged(p99_s) == MEETS]
    if sweep.has_targets:
        choice = [_of_targets(sweep, able, rate, load)]
    elif able:
        choice = list(_choice(summary, [one.variant for one in able], rate, p99_s))
    else:
        choice = [_no_choice(sweep, offered, rate, load)]
    return " ".join([*choice, *_others(offered, p99_s), *_rejections(sweep), *unmeasured])


def _of_targets(sweep: Sweep, able: Sequence[Point], rate: float, load: str) -> str:
    """Name the external endpoints that meet the budget. Their CPU use is unknown."""
    named = []
    for one in able:
        p50 = None if math.isnan(one.p50_us) else f"p50 {words.duration(one.p50_us)}"
        facts = ", ".join(filter(None, (p50, _share(sweep, one.variant, rate))))
        named.append(words.way(one.variant) + f" ({facts})" * bool(facts))
    if not named:
        return f"No target is shown to carry {load}."
    return f"Use {' or '.join(named)}: {'each' if named[1:] else 'it'} carries {load}."


def _choice(summary: Summary, able: list[str], rate: float, p99_s: float | None) -> Iterator[str]:
    """Name the cheapest of the `able` variants and those as cheap, then the reasons."""
    sweep = main_sweep(summary)
    has_both = set(IN_PROCESS) <= set(able)
    answers = [one for one in able if not (has_both and one == st.MTLS)]
    cheapest = [one for one in answers if not any(_costs_more(sweep, one, own) for own in answers)]
    first, *equals = cheapest or answers
    ways = [words.way(one) for one in (first, *equals)]
    names = " or ".join(ways)
    names += " on every hop" * (sweep.is_cluster and not equals and first in IN_PROCESS)
    if equals and not _has_verdicts(sweep):
        yield f"Too few repetitions to choose between {' and '.join(ways)}."
        return
    if equals:
        yield f"Use {names}: this run shows no difference in their server CPU time."
    elif has_both and first == st.TLS:
        yield f"Use {names}, with or without client certificates."
    else:
        yield f"Use {names}."
    subject, working = words.way(first) if equals else "it", sweep_of(summary, CLUSTER_JSON)
    yield from _added(sweep, first, subject)
    if first in IN_PROCESS and working.closed and sweep.is_echo:
        yield from _transfer([sweep, working], first)
    else:
        yield from _reasons(sweep, first, subject)
    if share := _share(sweep, first, rate):
        used = next((one.server_cores for one in at_rate(summary, rate) if one.variant == first), 0)
        cores = f" and uses {used:.2f} server cores" * (used > 0)
        yield f"A load of {rate:,.0f} {sweep.noun} a second takes {share}{cores}."
    elif rate:
        yield f"It carries {rate:,.0f} {sweep.noun} a second."
    if p99_s:
        yield f"Its p99 stays within {words.duration(1e6 * p99_s)}."


def _added(sweep: Sweep, chosen: str, subject: str) -> Iterator[str]:
    """State the CPU time that the chosen variant adds to a request, and that a proxy adds."""
    if not sweep.closed or (own := overview.added(sweep.closed, chosen)) == words.UNKNOWN:
        return
    text = f"{subject[0].upper()}{subject[1:]} adds {own} of server CPU time to a {sweep.noun[:-1]}"
    if (proxy := sweep.proxies[0]) and proxy != chosen:
        text += f", against {overview.added(sweep.closed, proxy)} for {words.way(proxy)}"
        text += " with plaintext behind it" * sweep.is_cluster
    yield f"{text}."


def _transfer(sweeps: Sequence[Sweep], chosen: str) -> Iterator[str]:
    """State what the added CPU time does to the throughput of the echo and of the JSON handler."""
    parts = []
    for sweep, name in zip(sweeps, ("an echo", "a JSON handler"), strict=True):
        proxy = sweep.proxies[0] or ""
        own, other = (paired(sweep.closed, one, st.PLAIN, st.THROUGHPUT) for one in (chosen, proxy))
        rival = f" ({words.proxy(proxy)}: {words.signed(other.ratio.median)})" if other else ""
        parts += [f"{words.signed(own.ratio.median)} with {name}{rival}"] if own else []
    if parts:
        yield f"Throughput changes by {', and by '.join(parts)}."


def _has_verdicts(sweep: Sweep) -> bool:
    scenes = filter(None, (sweep.closed, sweep.stated))
    return any(one.ratio.has_verdict for scene in scenes for one in scene.comparisons)


def _costs_more(sweep: Sweep, own: str, other: str) -> bool:
    """Whether the paired comparison shows that `own` needs more CPU on the server's side."""
    found = _difference(sweep, own, other) if own != other else None
    return found is not None and found.ratio.median > 1


def _difference(sweep: Sweep, own: str, other: str) -> Comparison | None:
    """Return a significant ratio of server CPU time: at the stated rate, or else in closed loop."""
    found = (paired(one, own, other, st.SERVER_CPU) for one in (sweep.stated, sweep.closed))
    return next((one for one in found if one and one.finding == intervals.DIFFERENCE), None)


def _reasons(sweep: Sweep, chosen: str, subject: str) -> Iterator[str]:
    """Compare the chosen variant with its main alternative and with plaintext."""
    proxy = sweep.proxies[0] or sweep.proxies[1]
    rival = (proxy or sweep.best(EDGE)) if chosen in IN_PROCESS else sweep.best(st.TLS)
    phrases = [
        one for other in (rival, st.PLAIN) if other and (one := _against(sweep, chosen, other))
    ]
    if phrases[1:] and phrases[0].split()[0] == phrases[1].split()[0]:
        phrases[1] = phrases[1].partition(" ")[2]  # the same verb
    if phrases:
        text = f"{subject} {', and '.join(phrases)}."
        has_clients = sweep.workload == MANY_CLIENTS
        yield f"With 64 clients and an echo {text}" if has_clients else text[0].upper() + text[1:]


def _against(sweep: Sweep, own: str, other: str) -> str | None:
    """Phrase a significant difference in throughput, or else in CPU time."""
    is_shared = other not in (st.PLAIN, *IN_PROCESS) and sweep.proxy_shares_core
    name = words.way(other) + " on the same core" * is_shared
    found = paired(sweep.closed, own, other, st.THROUGHPUT)
    is_cheaper = other != st.PLAIN and _costs_more(sweep, other, own)
    # A proxy on a core of its own may carry more and yet cost more, which is then the reason.
    if (
        found
        and found.finding == intervals.DIFFERENCE
        and not (is_cheaper and found.ratio.median < 1)
    ):
        ratio = found.ratio.median
        if ratio >= TIMES_MIN:
            return f"serves {words.supported(found.ratio, 2)} times as many {sweep.noun} as {name}"
        change = words.signed(ratio)[1:]
        return f"serves {change} {'more' if ratio > 1 else 'fewer'} {sweep.noun} than {name}"
    if cpu := _difference(sweep, own, other):
        change = words.signed(cpu.ratio.median)[1:]
        return f"needs {change} {'more' if cpu.ratio.median > 1 else 'less'} server CPU than {name}"
    return None


def _share(sweep: Sweep, variant: str, rate: float) -> str | None:
    """Phrase the share of a variant's capacity that a rate takes; None if that is unknown."""
    costs, most = sweep.in_closed_loop(variant), sweep.throughput(variant)
    if not costs or not most or not 0 < rate <= most:
        return None
    if (percent := 100 * rate / most) < 1:
        return "under 1 % of its capacity"
    return f"{'about' if _is_server_bound(costs) else 'at most'} {percent:.0f} % of its capacity"


def _is_server_bound(costs: Costs) -> bool:
    """Whether the server's side was the bottleneck; if not, its capacity exceeds the throughput."""
    if costs.limited_by is None:  # an open loop
        return costs.server_is_saturated
    return not any(one in costs.limited_by for one in (metrics.GENERATOR, metrics.IN_FLIGHT))


def _no_choice(sweep: Sweep, encrypted: Sequence[Point], rate: float, load: str) -> str:
    if not encrypted:
        return "No recommendation: no encrypted variant was measured."
    # An overloaded open loop may achieve more than a closed loop with few messages in flight.
    scenes = filter(None, (sweep.closed, *sweep.rates))
    rows = [own for scene in scenes for one in encrypted if (own := scene.of(one.variant))]
    reached = ((one.throughput.median, one.variant) for one in rows if one.throughput)
    capacity, best = max(reached, default=(0.0, ""))
    is_known = any(_is_server_bound(one) for one in rows if one.variant == best)
    if not is_known or capacity >= rate or not all(one.fault for one in encrypted):
        return f"No encrypted variant is shown to carry {load}."
    return (
        f"No encrypted variant carries {load}. One server with {words.way(best)} reached "
        f"{words.count(capacity)}/s, so plan for {math.ceil(rate / capacity):,} or more."
    )


def _others(points: Sequence[Point], p99_s: float | None) -> Iterator[str]:
    for status, opening in ((UNSURE, "Inconclusive for"), (MISSES, "Ruled out:")):
        own = [one for one in points if one.judged(p99_s) == status]
        if named := [f"{words.way(one.variant)} ({_why(one, status)})" for one in own]:
            yield f"{opening} {'; '.join(named)}."


def _why(point: Point, status: str) -> str:
    if point.fault or math.isnan(point.p99_high_us):
        lacking = "samples" if math.isnan(point.p99_us) else "blocks"
        return point.fault or f"too few {lacking} for p99" + ": raise --seconds" * (
            lacking == "samples"
        )
    if status == MISSES:
        return f"p99 {words.duration(point.p99_us)}"
    return f"p99 up to {words.duration(point.p99_high_us)}"


def _rejections(sweep: Sweep) -> Iterator[str]:
    rows = sweep.stated.costs if sweep.stated else []
    if share := max(map(_rejected, rows), default=0):
        yield f"Up to {words.percent(share)} of the replies were rejections."


def advice(summary: Summary, rate: float, p99_ms: float) -> str:
    """Format the recommendation for a rate, followed by all variants' figures at that rate."""
    sweep = main_sweep(summary)
    rows = [
        [
            words.way(one.variant),
            (_share(sweep, one.variant, rate) or words.UNKNOWN).removesuffix(" of its capacity"),
            *map(words.duration, (one.p50_us, one.p99_us, one.p99_high_us)),
            "unknown" if math.isnan(one.server_cores) else f"{one.server_cores:.2f}",
            one.fault or one.judged(p99_ms / 1e3),
        ]
        for one in at_rate(summary, rate) or _by_throughput(summary, rate)
    ]
    headers = [f"at {rate:,.0f} messages/s", "of capacity", "p50", "p99", "up to", "server cores"]
    table = words.narrowed(Grid([*headers, "budget"], rows), ["server cores"])
    chosen = words.wrapped(recommendation(summary, rate, p99_ms / 1e3))
    return "\n".join([*chosen, "", *words.aligned(table)])
