"""The results page's section on a run with `--sizes`."""

from __future__ import annotations

from ztransport_bench.analysis import statistics as st
from ztransport_bench.analysis._sizes import Sweeps
from ztransport_bench.analysis.statistics import Scene, Summary
from ztransport_bench.comparisons import _results
from ztransport_bench.report import _size_tables, markdown

METRICS = {st.SERVER_CPU: "Server CPU, µs", st.THROUGHPUT: "Throughput"}


def scenes(sizes: Sweeps) -> list[Scene]:
    """List the results behind the section's tables."""
    return [scene for metric in METRICS for scene in _size_tables.scenes(sizes, metric).values()]


def paragraphs(summary: Summary, sizes: Sweeps) -> list[str]:
    """Return the advice by range of sizes, the tables, and their caption."""
    tables = []
    for metric, title in METRICS.items():
        _, rows = _size_tables.table(sizes, metric)
        sweep = sizes[min(sizes)]
        headers = [_results._heading(sweep, name) for name in _size_tables.variants(sizes)]
        tables.append(markdown._table([title, *headers], rows, text_columns=(0,)))
    remarks = ["CPU time is per request, and throughput in requests a second."]
    remarks.append(_size_tables.generator_limits(sizes))
    remarks += _results.doubts([costs for scene in scenes(sizes) for costs in scene.costs])
    return [_size_tables.advice(summary), *tables, " ".join(filter(None, remarks))]
