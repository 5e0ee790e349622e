"""The advice and the tables of a run with `--sizes`."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from itertools import groupby, pairwise

from ztransport_bench.plan.sizes_option import shown_item
from ztransport_bench.plan.variants import CONTROLS
from ztransport_bench.report.format import words
from ztransport_bench.report.tables import summary_tables
from ztransport_bench.report.tables.summary_tables import IsReady, Section, Table, always_ready
from ztransport_bench.report.text import cpu_costs, recommendation_text, tail_text
from ztransport_bench.result import Result
from ztransport_bench.stats import scene_names
from ztransport_bench.stats import statistics as st
from ztransport_bench.stats.size_groups import Size, Sweeps
from ztransport_bench.stats.statistics import Scene, Summary
from ztransport_bench.stats.sweep import tail_metric
from ztransport_bench.verdict.judged import Judged

_KEPT_SHARE = 0.75
"""Below this share of plaintext's throughput, TLS costs over a quarter of it."""


def size_name(size: int) -> str:
    """Name a size, with its payload file if the record has that."""
    return shown_item(size, size.file if isinstance(size, Size) else None)


def title(sizes: Sweeps) -> str:
    """Name the workload with its range of sizes."""
    for size, sweep in sizes.items():
        if sweep.variants:
            workload = scene_names.IN_FLIGHT.sub("", sweep.title)
            return workload.replace(size_name(size), span(list(sizes)), 1)
    return sizes[min(sizes)].title


def span(sizes: Sequence[int]) -> str:
    """Name a range by its ends: "128 B to 4 KiB"."""
    first = size_name(sizes[0])
    last = size_name(sizes[-1])
    return first if first == last else f"{first} to {last}"


def advice(result: Result) -> str:
    """Give the recommendation for each range of sizes that share one."""
    return " ".join(lines(result))


def lines(result: Result) -> list[str]:
    """Give the advice as one line for each range: failures, doubts, choices, and then remarks."""
    decisions = {}
    verdicts = {}
    ranks = {}
    for size, part in result.sizes.items():
        decisions[size] = part.main
        verdicts[size] = _verdict(part.summary, part.main)
        ranks[verdicts[size]] = _rank(part.main)
    ranges = sorted(by_range(verdicts), key=lambda where_and_text: ranks[where_and_text[1]])
    ranges += by_range({size: _first_hop(judged) for size, judged in decisions.items()})

    ranges_by_remark = defaultdict[str, list[str]](list)
    for where, text in by_range({size: _remarks(judged) for size, judged in decisions.items()}):
        ranges_by_remark[text].append(where)
    for text, places in ranges_by_remark.items():
        ranges.append((words.listed(places), text))

    texts_by_range = defaultdict[str, list[str]](list)
    for where, text in ranges:
        texts_by_range[where].append(text)
    sentences = []
    for where, texts in texts_by_range.items():
        sentences.append(f"{words.capitalised(where)}: {' '.join(texts)}")
    if gaps := " or ".join(_gaps(decisions)):
        sentences.append(f"The run cannot tell where the advice changes {gaps}: add sizes there.")
    return sentences


def _rank(judged: Judged) -> int:
    """Order failures before doubts, and those before choices."""
    if judged.recommended:
        return 2
    return 1 if judged.inconclusive else 0


def by_range(texts: Mapping[int, str]) -> Iterator[tuple[str, str]]:
    """Merge neighbouring sizes with the same text, and yield each text with its sizes in words."""
    for text, group in groupby(texts, lambda size: texts[size]):
        sizes = list(group)
        if text:
            preposition = "from" if len(sizes) > 1 else "at"
            yield f"{preposition} {span(sizes)}", text


def _verdict(summary: Summary, judged: Judged) -> str:
    if not judged.recommended:
        return recommendation_text.text(summary, judged)
    verdict = recommendation_text.verdict(judged)
    budget_s = judged.evidence.sweep.budget_s
    if not budget_s:
        return verdict
    load = "in short windows"
    if judged.sustained_rate and recommendation_text.advised(judged) == judged.recommended:
        load = "under sustained load"
    return f"{verdict} The p99 was within {words.duration(1e6 * budget_s)} {load}."


def _first_hop(judged: Judged) -> str:
    """Give the choice for the first hop. Without a recommendation, the verdict has it already."""
    if not judged.recommended:
        return ""
    verdict = recommendation_text.private_verdict(judged)
    return " ".join([verdict, *recommendation_text.unchecked_first_hop(judged)]).strip()


def _remarks(judged: Judged) -> str:
    """Qualify a recommendation. Without one, the verdict has all its reasons."""
    if not judged.recommended:
        return ""
    reasons = recommendation_text.ruled_out(judged)
    return " ".join([*reasons, *recommendation_text.some_rejections_note(judged)])


def _gaps(decisions: Mapping[int, Judged]) -> Iterator[str]:
    """Name the neighbouring sizes that have no choice in common."""
    for (smaller, below), (larger, above) in pairwise(decisions.items()):
        differs_on_every_hop = _are_disjoint(below.recommended, above.recommended)
        if differs_on_every_hop or _are_disjoint(below.first_hop, above.first_hop):
            yield f"between {size_name(smaller)} and {size_name(larger)}"


def _are_disjoint(first: Sequence[str], second: Sequence[str]) -> bool:
    return bool(first and second) and set(first).isdisjoint(second)


def variants(sizes: Sweeps) -> list[str]:
    """List the variants of all sizes, without the controls. Two choices have a pair each."""
    first = sizes[min(sizes)]
    if first.has_two_choices:
        return first.shown
    measured = dict.fromkeys(name for sweep in sizes.values() for name in sweep.variants)
    names = first.by_choice(measured)
    return [name for name in names if name not in CONTROLS] or names


def scenes(sizes: Sweeps, metric: str) -> dict[int, Scene]:
    """Return the results that show a metric, for each size that has them."""
    scenes_by_size = {}
    for size, sweep in sizes.items():
        scene = sweep.closed if metric == st.THROUGHPUT else sweep.stated
        if scene:
            scenes_by_size[size] = scene
    return scenes_by_size


def load(scene: Scene) -> str:
    """Name a size's load. Large messages may get a lower one than small ones."""
    return f"{scene.rate:,.0f}/s" if scene.rate else scene_names.concurrency(scene)


def scenes_by_title(sizes: Sweeps, metric: str) -> dict[str, Scene]:
    """Like `scenes`, by a row's title, which has the size and its load."""
    rows = {}
    for size, scene in scenes(sizes, metric).items():
        separator = " at" if scene.rate else ","
        rows[f"{size_name(size)}{separator} {load(scene)}"] = scene
    return rows


def tables(sizes: Sweeps, is_ready: IsReady = always_ready) -> dict[str, Table]:
    """Tabulate each metric with a row for each size, so that a trend reads downwards."""
    sweep = sizes[min(sizes)]
    latencies = summary_tables.latency_metrics(sweep, list(scenes(sizes, st.P50).values()))
    by_metric = {}
    for metric in (st.THROUGHPUT, *latencies, st.SERVER_CPU):
        if rows := scenes_by_title(sizes, metric):
            has_remark = metric == st.THROUGHPUT and all(map(is_ready, rows.values()))
            remark = costly_sizes(sizes) if has_remark else ""
            table = summary_tables.by_load(sweep, variants(sizes), rows, metric, is_ready, remark)
            by_metric[metric] = table
    return by_metric


def sections(sizes: Sweeps) -> list[Section]:
    """Return the `tables` for the page, which also has remarks on the tail."""
    sweep = sizes[min(sizes)]
    at_rates = list(scenes(sizes, st.P50).values())
    highest = summary_tables.latency_metrics(sweep, at_rates)[-1]
    remarked = []
    for metric, table in tables(sizes).items():
        remarks = [table.remark]
        if metric == tail_metric(at_rates):
            remarks.append(_tail_remark(sizes))
        if metric == highest:
            remarks.append(_sustained_p99s(sizes))
        remarked.append(table._replace(remark=" ".join(filter(None, remarks))))
    return summary_tables.finished(remarked, sweep)


def costly_sizes(sizes: Sweeps) -> str:
    """Say from which size TLS costs over a quarter of the throughput; empty without a ratio."""
    sweep = sizes[min(sizes)]
    variant = sweep.main_encrypted
    ratios = {}
    for size, scene in scenes(sizes, st.THROUGHPUT).items():
        if variant and (comparison := scene.between(variant, st.PLAIN, st.THROUGHPUT)):
            ratios[size] = comparison.ratio
    if not (variant and ratios):
        return ""
    judged = {size: ratio for size, ratio in ratios.items() if ratio.has_verdict}
    over = [size for size, ratio in judged.items() if ratio.high < _KEPT_SHARE]
    under = [size for size, ratio in judged.items() if ratio.low >= _KEPT_SHARE]
    unsure = _listed([size for size in ratios if size not in (*over, *under)])

    name = cpu_costs.name(sweep, variant)
    claim = f"{name} costs over a quarter of the throughput"
    if not over and not unsure:
        return f"Up to {size_name(under[-1])}, {name} costs at most a quarter of the throughput."
    if not over:
        elsewhere = f", but at {_listed(under)} it costs less" if under else ""
        return f"The run cannot tell whether {claim} at {unsure}{elsewhere}."
    is_cheaper_later = bool(under) and under[-1] > over[0]
    where = f"at {_listed(over)}" if is_cheaper_later else f"from {size_name(over[0])}"
    doubt = f", but the run cannot tell at {unsure}" if unsure else ""
    return f"{words.capitalised(claim)} {where}{doubt}."


def _listed(sizes: Sequence[int]) -> str:
    return words.listed([size_name(size) for size in sizes])


def _tail_remark(sizes: Sweeps) -> str:
    """Say what TLS adds to the tail at the smallest and the largest size, and at what priority."""
    sweep = sizes[min(sizes)]
    variant = sweep.main_encrypted
    at_rates = scenes(sizes, st.P50)
    metric = tail_metric(at_rates.values())
    figures = []
    for size, scene in at_rates.items():
        added = cpu_costs.added_percent(scene, variant, metric) if variant else ""
        if added not in ("", words.CANNOT_TELL):
            figures.append((added, size_name(size)))
    sentences = list(tail_text.priority_notes(at_rates.values(), metric))
    if variant and figures:
        added, size_text = figures[0]
        text = f"{cpu_costs.name(sweep, variant)} adds {added} to the {metric} at {size_text}"
        if len(figures) > 1:
            text += ", and adds {} at {}".format(*figures[-1])
        sentences.insert(0, f"{words.capitalised(text)}.")
    return " ".join(sentences)


def _sustained_p99s(sizes: Sweeps) -> str:
    """State the p99 of each size's sustained load; empty if there was none."""
    figures_by_variant = defaultdict[str, list[str]](list)
    for size, scene in scenes(sizes, st.P50).items():
        for costs in scene.costs:
            if costs.sustained:
                p99 = words.duration(costs.sustained.p99_us)
                figures_by_variant[costs.variant].append(f"{p99} at {size_name(size)}")
    sentences = []
    for variant, figures in figures_by_variant.items():
        name = words.way(variant, sizes[min(sizes)].tls_owner)
        sentences.append(f"The sustained p99 with {name} was {words.listed(figures)}.")
    return " ".join(sentences)
