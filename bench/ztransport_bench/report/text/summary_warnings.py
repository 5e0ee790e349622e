"""Says what a reader must know before trusting the summary: losses, states and limits."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence

from ztransport_bench.report.format import words
from ztransport_bench.report.tables import workload_tables
from ztransport_bench.report.text import size_tables
from ztransport_bench.stats import metrics, scene_names, size_groups, terms
from ztransport_bench.stats.break_even import is_served
from ztransport_bench.stats.statistics import Costs, Scene, Summary
from ztransport_bench.stats.sweep import main_sweep

_SIMILAR_FACTOR = 1.25
"""Variants whose shares of lost messages lie within this factor get one figure."""
_NOTABLE_SHARE = 0.01
"""Below this share, the count says more than a rounded percentage."""
_BY_CONCURRENCY = "Throughput is limited by concurrency, not CPU time,"
_STATE_TITLES = {
    terms.OVERLOADED: "The server was overloaded",
    terms.SATURATED: "The server's core was saturated",
    terms.NOT_MEASURED: "A variant was not measured",
}
_GENERATOR_TITLE = "The load generator was saturated"
_LOSS_TITLES = {
    "failed": "Messages failed",
    "unfinished": "Messages were unfinished",
    "rejected": "Messages were rejected",
}


def troubles(summary: Summary, watched: Sequence[Scene]) -> list[str]:
    """Give a sentence to each kind of trouble in the `watched` results, and to all failures."""
    # A default run asks for the throughput at fixed concurrencies, and not for the peak.
    has_fixed_concurrency = bool(summary.scenario.shown)
    limits = []
    for scene in watched:
        variants_by_limit = defaultdict[str, list[str]](list)
        for costs in scene.costs:
            limit = _limit(scene, costs)
            if limit and not (has_fixed_concurrency and limit == _BY_CONCURRENCY):
                variants_by_limit[limit].append(costs.variant)
        for limit, variants in variants_by_limit.items():
            limits.append((limit, scene, _variant_names(scene, variants)))
    return [*losses(summary, watched), *_merged_sentences(summary, limits)]


def losses(summary: Summary, watched: Sequence[Scene]) -> list[str]:
    """Count the failed messages of all results, and what else the `watched` ones lost."""
    counts = []
    for outcome, title in _LOSS_TITLES.items():
        # A search overloads on purpose, so only a failure matters at every load.
        for scene in _all_scenes(summary) if outcome == "failed" else watched:
            if text := _lost_by_variant(scene, outcome):
                counts.append((title, scene, text))
    return [*_merged_sentences(summary, counts), *_statuses(watched), *_on_new_connections(summary)]


def _on_new_connections(summary: Summary) -> Iterator[str]:
    """Name the variants that failed in the windows of the break-even."""
    failed = [window.variant for window in summary.new_connections if not is_served(window)]
    if failed:
        names = [words.named(name, summary.scenario.tls_owner) for name in dict.fromkeys(failed)]
        yield (
            f"Requests on new connections failed with {words.listed(names)}, so the break-even "
            "leaves out those blocks."
        )


def no_loss(summary: Summary, watched: Sequence[Scene]) -> str:
    """Say that nothing was lost; empty if something was, or nothing was measured."""
    has_broken = any(map(summary.manifest.get, ("crashes", "has_raised", "lost_calls")))
    if has_broken or summary.unanswered or not watched or losses(summary, watched):
        return ""
    clause = f"No {main_sweep(summary).singular_noun} failed"
    for scene in _all_scenes(summary):
        if any(costs.unfinished or costs.rejected for costs in scene.costs):
            return f"{clause} at these loads (--verbose has others)."
    return f"{clause}."


def _all_scenes(summary: Summary) -> list[Scene]:
    return [*summary.scenes, *summary.sustained_loads]


def _limit(scene: Scene, costs: Costs) -> str:
    """Name what keeps a figure from being the server's own; empty if nothing does."""
    if scene.rate:
        state = words.state(costs)
        return _STATE_TITLES.get(state, _GENERATOR_TITLE) if state else ""
    limited_by = costs.limited_by or ""
    if metrics.GENERATOR in limited_by and metrics.SERVER in limited_by:
        return "Throughput is limited by the load generator and the server"
    if metrics.GENERATOR in limited_by:
        return "Throughput is limited by the load generator, not the server,"
    if limited_by == metrics.IN_FLIGHT:
        return _BY_CONCURRENCY
    return ""


def _variant_names(scene: Scene, variants: Sequence[str]) -> str:
    if len(variants) == len(scene.costs) > 1:
        return "every target" if scene.has_targets else "every variant"
    return words.listed([words.brief_way(variant, scene.tls_owner) for variant in variants])


def _lost_by_variant(scene: Scene, outcome: str) -> str:
    """Count one outcome for each variant that had it; empty if none had."""
    parts = []
    shares = []
    for costs in scene.costs:
        if count := getattr(costs, outcome):
            shares.append(count / max(count, costs.offered))
            name = words.way(costs.variant, scene.tls_owner)
            parts.append(f"{count:,} ({words.percent(shares[-1])}) with {name}")
    # A handler that rejects some messages does so in every variant, and one figure says that.
    is_usual = outcome == "rejected" and len(shares) == len(scene.costs)
    if is_usual and _NOTABLE_SHARE <= max(shares) <= _SIMILAR_FACTOR * min(shares):
        everyone = _variant_names(scene, [costs.variant for costs in scene.costs])
        return f"about {words.percent(max(shares))} with {everyone}"
    return "; ".join(parts)


def _statuses(scenes: Sequence[Scene]) -> Iterator[str]:
    counts = Counter[str]()
    offered = 0
    for scene in scenes:
        for costs in scene.costs:
            counts.update(costs.statuses)
            offered += costs.offered
    if counts:
        yield f"Calls ended with {words.statuses(dict(counts.most_common()), offered)}."


def _merged_sentences(summary: Summary, facts: Sequence[tuple[str, Scene, str]]) -> Iterator[str]:
    """Word each kind, load and detail. Facts that differ only in the load share a sentence."""
    loads = defaultdict[tuple[str, str], list[str]](list)
    for kind, scene, detail in facts:
        loads[kind, detail].append(_load_name(summary, scene))
    for (kind, detail), names in loads.items():
        where = "at every load" if len(names) == len(summary.scenes) > 1 else words.listed(names)
        yield f"{kind} {where}: {detail}."


def _load_name(summary: Summary, scene: Scene) -> str:
    """Name a load, with its workload or size unless that is the summary's main one."""
    load = f"at {scene_names.concurrency(scene) or 'full load'}"
    if scene.rate:
        load = f"at {scene.rate:,.0f}/s"
    for size, sweep in size_groups.sweeps_by_size(summary).items():
        if sweep.workload == scene.workload:
            return f"{load} for {size_tables.size_name(size)}"
    if scene.workload == main_sweep(summary).workload:
        return load
    return f"{load} for {workload_tables.short_title(scene)}"
