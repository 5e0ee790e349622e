"""The results page's section on a run with `--sizes`."""

from __future__ import annotations

from collections.abc import Iterator

from publish import results
from ztransport_bench.report.format import cells, markdown, words
from ztransport_bench.report.tables import workload_tables
from ztransport_bench.report.text import size_tables
from ztransport_bench.result import Result
from ztransport_bench.stats import statistics as st
from ztransport_bench.stats.size_groups import Sweeps
from ztransport_bench.stats.statistics import Scene

METRICS = {st.THROUGHPUT: "Requests a second", st.SERVER_CPU: "Server CPU time of a request"}


def scenes(sizes: Sweeps) -> list[Scene]:
    """List the results behind the section's tables."""
    return [scene for metric in METRICS for scene in size_tables.scenes(sizes, metric).values()]


def paragraphs(result: Result) -> list[str]:
    """Return the advice by range of sizes, the tables, and their caption."""
    sizes = result.size_sweeps
    sweep = sizes[min(sizes)]
    variants = size_tables.variants(sizes)
    headers = [results.heading(sweep, variant) for variant in variants]
    tables = []
    all_cells = []
    for metric, title in METRICS.items():
        rows = []
        for row_title, scene in size_tables.scenes_by_title(sizes, metric).items():
            row_cells = [cells.cell_of(scene, variant, metric) for variant in variants]
            all_cells += row_cells
            unit = cells.unit_of(row_cells, metric)
            rows.append([row_title, *(cells.text(cell, unit) for cell in row_cells)])
        tables.append(markdown.table_with_text_columns([title, *headers], rows, text_columns=(0,)))
    remarks = [cells.legend(all_cells, sweep.baseline), *_generator_limits(sizes)]
    remarks += results.doubts([costs for scene in scenes(sizes) for costs in scene.costs])
    advice = f"{size_tables.advice(result)} {size_tables.costly_sizes(sizes)}".strip()
    return [advice, *tables, " ".join(remarks).strip()]


def _generator_limits(sizes: Sweeps) -> Iterator[str]:
    for size, scene in size_tables.scenes(sizes, st.THROUGHPUT).items():
        limited = []
        for variant in size_tables.variants(sizes):
            if workload_tables.is_generator_bound(scene, variant):
                limited.append(variant)
        if limited:
            limiter = workload_tables.limiter(map(scene.of, limited))
            names = words.listed([words.brief_way(variant, scene.tls_owner) for variant in limited])
            yield f"{limiter} limited {names} at {size_tables.size_name(size)}."
