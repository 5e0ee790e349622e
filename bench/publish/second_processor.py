"""Compares the published run with those of other processors, and says what carries over."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path
from string import ascii_uppercase
from typing import NamedTuple

from publish import answers, publishable, results
from ztransport_bench.record import open_run
from ztransport_bench.report.format import cells, markdown, words
from ztransport_bench.report.text import conditions
from ztransport_bench.stats import statistics as st
from ztransport_bench.stats.statistics import Scene, Summary
from ztransport_bench.stats.sweep import CLUSTER_LARGE, main_sweep, sweep_of

PREFIXES = ("second-processor", "arm")
"""Such a record looks like the published one, so the start of its name identifies it."""


class OtherRun(NamedTuple):
    """A default run on another processor."""

    record: Path
    summary: Summary


class _Figure(NamedTuple):
    """One metric under one load, with a result from each processor."""

    topic: str
    """What a sentence calls it. Both throughputs have the same topic."""
    title: str
    metric: str
    scenes: list[Scene]


def is_other(record: Path) -> bool:
    """Whether a record is a default run on another processor."""
    return record.name.startswith(PREFIXES)


def main_record(record: Path) -> Path:
    """Return the published default run, which is one folder further up."""
    candidates = list(record.parent.parent.glob("brief-*"))
    if len(candidates) != 1 or record.parent.name != "extra":
        raise SystemExit(f"{record} needs one default run to stand beside: put it in extra")
    return candidates[0]


def other_runs(published: Path) -> list[OtherRun]:
    """Load the runs that stand beside a default run. Raises SystemExit if one is not valid."""
    runs = []
    for record in sorted(published.parent.glob("extra/*")):
        if is_other(record):
            summary = st.summarise(open_run(record))
            shown = [scene for figure in _figures([summary]) for scene in figure.scenes]
            publishable.check_run(record, summary, shown)
            runs.append(OtherRun(record, summary))
    return runs


def paragraphs(published: Summary, others: Sequence[OtherRun]) -> list[str]:
    """Return the advice, the table of each processor's ratios to plaintext, and their origins."""
    if not others:
        return ["No run on another processor is published, so measure on your own machine."]
    summaries = [published, *(run.summary for run in others)]
    letters = ascii_uppercase[: len(summaries)]
    rows = []
    all_cells = []
    for figure in _figures(summaries):
        title = figure.title
        for variant in _common_variants(summaries):
            ratios = [_ratio_cell(scene, variant, figure.metric) for scene in figure.scenes]
            all_cells += ratios
            name = words.way(variant, summaries[0].scenario.tls_owner)
            rows.append([title, name, *(_ratio_text(cell) for cell in ratios)])
            title = ""
    headers = ["Ratio to plaintext", "Variant"]
    for letter, summary in zip(letters, summaries, strict=True):
        headers.append(f"{letter}<br>{results.release(summary.manifest)}")
    table = markdown.table_with_text_columns(headers, rows, text_columns=(0, 1))

    origins = [f"- **{letters[0]}** is the run above. {results.disturbance(published)}"]
    for letter, (record, summary) in zip(letters[1:], others, strict=True):
        processor = conditions.processor(summary.manifest["environment"])
        origins.append(f"- **{letter}**, `{record}`, is one {processor}. {results.origin(summary)}")
    legend = cells.legend(all_cells, st.PLAIN)
    releases = (
        "Each column names the release of ztransport that it measured. Where the releases differ, "
        "a difference may come from the release as well as from the processor."
    )
    return [releases, f"**{advice(published, others)}**", table, legend, "\n".join(origins)]


def advice(published: Summary, others: Sequence[OtherRun]) -> str:
    """Say how far the ratios differed between the processors, the most portable first."""
    summaries = [published, *(run.summary for run in others)]
    spreads = _spreads(summaries)
    best, *worse = sorted(spreads, key=lambda topic: spreads[topic])
    text = (
        f"Among {len(summaries)} processor models, a variant's ratio to plaintext differed by up "
        f"to {words.percent(spreads[best])} for {best}."
    )
    if not worse:
        return text
    figures = words.listed([f"{words.percent(spreads[topic])} for {topic}" for topic in worse])
    return f"{text} That ratio differed by up to {figures}, so measure on your own machine."


def _figures(summaries: Sequence[Summary]) -> Iterator[_Figure]:
    """Yield the figures that every run has, under the same load."""
    small = [main_sweep(summary).stated for summary in summaries]
    large = [sweep_of(summary, CLUSTER_LARGE).stated for summary in summaries]
    closed = [main_sweep(summary).closed for summary in summaries]
    deep = [results.deep(summary) for summary in summaries]
    for topic, name, metric, candidates in (
        ("CPU time with small messages", "Server CPU, 128 B", st.SERVER_CPU, small),
        ("CPU time at 64 KiB", "Server CPU, 64 KiB", st.SERVER_CPU, large),
        ("throughput", "Throughput", st.THROUGHPUT, closed),
        ("throughput", "Throughput", st.THROUGHPUT, deep),
    ):
        scenes = [scene for scene in candidates if scene]
        titles = {results.at_load(name, scene) for scene in scenes}
        if len(scenes) == len(summaries) and len(titles) == 1:
            yield _Figure(topic, titles.pop(), metric, scenes)


def _common_variants(summaries: Sequence[Summary]) -> list[str]:
    sweeps = [main_sweep(summary) for summary in summaries]
    variants = []
    for variant in answers.main_variants(sweeps[0]):
        if all(variant in sweep.variants for sweep in sweeps):
            variants.append(variant)
    return variants


def _spreads(summaries: Sequence[Summary]) -> dict[str, float]:
    """Return for each topic the most by which one processor's ratio exceeds another's."""
    spreads: dict[str, float] = {}
    for figure in _figures(summaries):
        for variant in _common_variants(summaries):
            ratios = []
            for scene in figure.scenes:
                comparison = scene.between(variant, st.PLAIN, figure.metric)
                if comparison and not scene.obstacle(variant, st.PLAIN):
                    ratios.append(comparison.ratio.median)
            if len(ratios) > 1:
                spread = max(ratios) / min(ratios) - 1
                spreads[figure.topic] = max(spread, spreads.get(figure.topic, 0))
    return spreads


def _ratio_cell(scene: Scene, variant: str, metric: str) -> cells.Cell:
    """Return the summary's cell, with the ratio to plaintext as its figure."""
    cell = cells.cell_of(scene, variant, metric)
    if cell.figure is None:
        return cell
    comparison = scene.between(variant, st.PLAIN, metric)
    if comparison is None or scene.obstacle(st.PLAIN):
        return cells.Cell(word=words.UNKNOWN)
    return cell._replace(figure=comparison.ratio.median)


def _ratio_text(cell: cells.Cell) -> str:
    if cell.figure is None:
        return cells.text(cell, "")
    if cell.is_marked:
        return f"{cell.figure:.2f} {cells.MARK}"
    return f"{cell.figure:.2f}"
