"""The tables and captions of the results page."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from publish import answers
from ztransport_bench.plan.variants import CONTROLS
from ztransport_bench.record import Record
from ztransport_bench.report.format import cells, markdown, words
from ztransport_bench.report.tables import added_costs, summary_tables, workload_tables
from ztransport_bench.report.tables.summary_tables import Column
from ztransport_bench.report.text import (
    capacity_text,
    conditions,
    core_notes,
    recommendation_text,
    tail_text,
)
from ztransport_bench.result import Result
from ztransport_bench.stats import coverage, scene_names
from ztransport_bench.stats import statistics as st
from ztransport_bench.stats.statistics import Scene, Summary
from ztransport_bench.stats.sweep import (
    CLUSTER_DEEP,
    CLUSTER_JSON,
    CLUSTER_LARGE,
    CLUSTER_PUBLISH,
    CLUSTER_REPLICATED,
    Sweep,
    main_sweep,
    sweep_of,
)
from ztransport_bench.stats.terms import OVERLOADED, SATURATED

QUESTIONS = {
    "handler": (CLUSTER_JSON, "request"),
    "large": (CLUSTER_LARGE, "request"),
    "replication": (CLUSTER_REPLICATED, "request"),
    "publishing": (CLUSTER_PUBLISH, "message"),
    "connections": (workload_tables.CONNECT, "connection"),
}
"""A default run's other workloads and their units, by their mark on the page."""
_EFFECTS = {SATURATED: "fills the servers' core with", OVERLOADED: "is too high for"}
_TITLES = {st.P50: "Median latency", st.P90: "p90 latency", st.P99: "p99 latency"}


def _main_table(summary: Summary) -> list[str]:
    """Return the summary's table without its control, and the caption below it.

    Each figure is followed by its difference from plaintext and that one's interval.
    """
    sweep = main_sweep(summary)
    closed = [scene for scene in (sweep.closed, deep(summary)) if scene]
    columns = summary_tables.columns_of(sweep, closed)
    variants = [name for name in summary_tables.rows_of(sweep, columns) if name not in CONTROLS]
    texts_by_title = {"": [_row_title(sweep, variant) for variant in variants]}
    all_cells = []
    for column in columns:
        column_cells = [cells.cell_of(column.scene, name, column.metric) for name in variants]
        all_cells += column_cells
        unit = cells.unit_of(column_cells, column.metric)
        if unit and not any(cell.interval for cell in column_cells):
            unit = "µs"  # The changes are in µs, so the figures are too.
        texts = []
        for variant, cell in zip(variants, column_cells, strict=True):
            text = cells.split_text(cell, unit)
            if difference := _change(column.scene, variant, column.metric):
                text += f"<br>{difference}"
            texts.append(text)
        texts_by_title[_column_title(column)] = texts
    if memory := summary_tables.memory_texts(sweep, variants):
        texts_by_title["Server<br>memory, MiB"] = memory
    caption = " ".join([_main_caption(sweep, variants, all_cells), *tail_text.sentences(sweep)])
    return [table_from_columns(texts_by_title), caption]


def _main_caption(sweep: Sweep, variants: Sequence[str], all_cells: Sequence[cells.Cell]) -> str:
    caption = []
    if sweep.stated:
        rate = f"{sweep.stated.rate:,.0f} requests a second"
        caption.append(f"Latency and CPU time are per request, at {rate}.")
        caption.append("At higher rates, batching lowers the CPU time.")
    if summary_tables.memory_texts(sweep, variants):
        caption.append("The resident memory includes the proxies.")
    caption.append("± gives the 95 % confidence interval.")
    if legend := cells.legend(all_cells, sweep.baseline):
        caption.append(legend)
    if st.MTLS in sweep.variants and st.MTLS not in variants:
        caption.append("Mutual TLS is within noise of TLS.")
    return " ".join(caption)


def _row_title(sweep: Sweep, variant: str) -> str:
    name = summary_tables.row_name(sweep, variant)
    if choice := sweep.choice_of(variant):
        name = f"{choice}: {name}"
    return words.capitalised(name)


def _column_title(column: Column) -> str:
    if column.metric == st.THROUGHPUT:
        return f"Requests/s,<br>{scene_names.concurrency(column.scene) or 'at full load'}"
    if column.metric == st.SERVER_CPU:
        return "CPU, Python<br>+ proxies"
    return _TITLES[column.metric].replace(" ", "<br>")


def heading(sweep: Sweep, variant: str) -> str:
    """Return a variant's display name as a heading, after its cluster's choice if it has one."""
    name = words.way(variant, sweep.tls_owner)
    if choice := sweep.choice_of(variant):
        name = f"{choice}: {name}"
    return words.capitalised(name)


def deep(summary: Summary) -> Scene | None:
    """Return the main workload's results at the higher concurrency, if the run has them."""
    return sweep_of(summary, CLUSTER_DEEP).closed


def headline(result: Result) -> list[str]:
    """Return the paragraphs for the main workload: the advice, the table and its caption."""
    table, caption = _main_table(result.summary)
    remarks = [caption, *_caveats(result.sweep)]
    return [answers.advice(result.summary, result.main), table, " ".join(remarks)]


def question(sweep: Sweep, unit: str) -> list[str]:
    """Return the paragraphs for another workload: its answer, the table and its caption."""
    if not sweep.variants:
        return ["The published run did not measure this; `make bench` does."]
    return [answers.added_cpu(sweep), *captioned_table(sweep, unit)]


def captioned_table(sweep: Sweep, unit: str) -> list[str]:
    """Return a workload's table of changes from plaintext, and the caption below it."""
    variants = _without_controls(sweep)
    texts_by_title = {"Variant": [words.way(variant, sweep.tls_owner) for variant in variants]}
    if sweep.is_cluster:
        texts_by_title["Encrypts"] = [sweep.choice_of(name) or "nothing" for name in variants]
    text_column_count = len(texts_by_title)
    for title, scene, metric in (
        ("Throughput", sweep.closed, st.THROUGHPUT),
        ("Median latency", sweep.stated, st.P50),
        ("Server CPU", sweep.stated or sweep.closed, st.SERVER_CPU),
    ):
        if scene is None:
            continue
        suffix = "" if metric == st.THROUGHPUT else ", µs"
        texts = [_change_cell(scene, variant, metric) for variant in variants]
        texts_by_title[at_load(title, scene) + suffix] = texts
    remarks = [f"CPU time is per {unit}.", *_caveats(sweep)]
    return [table_from_columns(texts_by_title, text_column_count), " ".join(remarks)]


def table_from_columns(texts_by_title: dict[str, list[str]], text_column_count: int = 1) -> str:
    """Format a table from its columns, of which the first ones have text and the rest figures."""
    rows = list(zip(*texts_by_title.values(), strict=True))
    return markdown.table_with_text_columns(list(texts_by_title), rows, range(text_column_count))


def _without_controls(sweep: Sweep) -> list[str]:
    return sweep.by_choice([variant for variant in sweep.variants if variant not in CONTROLS])


def _caveats(sweep: Sweep) -> Iterator[str]:
    """Name anything that limits a workload's figures, or casts doubt on them."""
    variants = _without_controls(sweep)
    stated = sweep.stated
    closed = sweep.closed
    yield from doubts([costs for scene in (stated, closed) if scene for costs in scene.costs])
    if stated:
        for state, effect in _EFFECTS.items():
            names = [
                words.named(name, sweep.tls_owner)
                for name in variants
                if stated.obstacle(name) == state
            ]
            if names:
                yield f"That rate {effect} {words.listed(names)}."
    if closed:
        limited = [name for name in variants if workload_tables.is_generator_bound(closed, name)]
        if limited:
            limiter = workload_tables.limiter(closed.of(variant) for variant in limited)
            names = [words.brief_way(variant, sweep.tls_owner) for variant in limited]
            yield f"{limiter} limited the rate of {words.listed(names)}."


def doubts(rows: Sequence[st.Costs]) -> Iterator[str]:
    """Say if a table's figures include disturbed windows or lost messages."""
    if any(costs.rough for costs in rows):
        yield "These figures include windows that other programs disturbed."
    if lost := sum(costs.failed + costs.unfinished for costs in rows):
        yield f"**{lost:,} failed or got no reply.**"


def rate_sweep(result: Result) -> list[str]:
    """Return the paragraphs for a run of several rates: its answer, and each variant's capacity."""
    headers, rows = capacity_text.table(result.main)
    sweep = result.main.evidence.sweep
    for row, variant in zip(rows, sweep.by_choice(result.main.capacity), strict=True):
        row[0] = _row_title(sweep, variant)
    titles = [words.capitalised(header) for header in headers]
    table = markdown.table_with_text_columns(titles, rows, text_columns=(0, 3))
    remark = capacity_text.remark(sweep)
    return [recommendation_text.text(result.summary, result.main), table, remark]


def origin(summary: Summary) -> str:
    """Say how to repeat a run, and whether it was disturbed or cut short."""
    commit = str(summary.manifest["environment"].get("commit"))[:7]
    sentences = [f"The command was `{conditions.command(summary.manifest)}`, at commit {commit}."]
    if summary.throttled:
        sentences.append("A CPU quota throttled the run.")
    elif coverage.machine(summary) == coverage.BUSY:
        sentences.append(disturbance(summary))
    sentences += conditions.speed_notes(summary)
    sentences += conditions.length_notes(summary)
    return " ".join(sentences)


def disturbance(summary: Summary) -> str:
    """State the share of a run's windows that other load disturbed."""
    share = words.percent(summary.disturbed / summary.windows)
    return f"Other load disturbed {share} of the measurement windows."


def place(summary: Summary) -> str:
    """Say on which network and processor a run took place."""
    manifest = summary.manifest
    if manifest.get("hosts") or manifest["scenario"].get("emulated_rtt_s"):
        return conditions.line(summary)
    return f"Everything ran over loopback on one {conditions.processor(manifest['environment'])}."


def surroundings(summary: Summary) -> str:
    """Describe a run's cores, network, cipher and proxies."""
    manifest = summary.manifest
    sweep = main_sweep(summary)
    scenes = [scene for scene in (sweep.stated, sweep.closed) if scene]
    sentences = [release_note(manifest), place(summary), core_notes.sentences(manifest, scenes)]
    if any(core_notes.is_shared(manifest, scene) for scene in scenes):
        sentences.append("A proxy with its own core would cost less latency and throughput.")
    if suite := (manifest["negotiated"] or {}).get("cipher_suite"):
        sentences.append(f"The cipher was {conditions.CIPHERS.get(suite, suite)}.")
    sentences += proxies(summary)
    return " ".join(sentences).strip()


def release(record: Record) -> str:
    """Return the release of ztransport that a manifest or a comparison measured, if it says so."""
    return str(record["environment"].get("packages", {}).get("ztransport", ""))


def release_note(record: Record) -> str:
    """Name the release that a manifest or a comparison measured; empty if that is unknown."""
    version = release(record)
    return f"These figures were measured with ztransport {version}." if version else ""


def proxies(summary: Summary) -> Iterator[str]:
    """Name the versions of a run's proxies."""
    programs = summary.manifest["programs"].values()
    versions = [f"{program['version']} with {program['tls_library']}" for program in programs]
    if versions:
        yield f"The proxies ran {words.listed(versions)}."


def at_load(title: str, scene: Scene) -> str:
    """Append a scene's offered rate, or its concurrency, to a title."""
    if scene.rate:
        return f"{title} at {scene.rate:,.0f}/s"
    return scene_names.with_concurrency(title, scene)


def _change_cell(scene: Scene, variant: str, metric: str) -> str:
    """Format a variant's change from plaintext, or its own figure if it has no such change."""
    state = scene.obstacle(variant)
    if state in _EFFECTS:
        return state
    cell = cells.cell_of(scene, variant, metric)
    difference = _change(scene, variant, metric)
    if difference and cell.is_marked:
        return f"{difference} {cells.MARK}"
    if difference:
        return difference
    if metric == st.THROUGHPUT and cell.figure:
        return f"{cells.text(cell, '')}/s"
    return cells.text(cell, "")


def _change(scene: Scene, variant: str, metric: str) -> str:
    """Format a difference from plaintext with its interval; empty if there is none.

    The interval is a range wherever ± would reach zero, or the difference may be noise.
    """
    comparison = scene.between(variant, st.PLAIN, metric)
    if variant == st.PLAIN or comparison is None or scene.obstacle(variant, st.PLAIN):
        return ""
    is_significant = cells.is_significant(comparison)
    if metric == st.THROUGHPUT or (metric == st.P99 and scene.has_high_priority):
        return (words.with_reach if is_significant else words.change_range)(comparison.ratio)
    added = added_costs.added_us(scene, variant, metric)
    if added is None:
        return ""
    if is_significant:
        return added_costs.amount(added, "+")
    return added_costs.span(added)
