"""The results page's section on the memory of a connection, which needs two runs."""

from __future__ import annotations

from pathlib import Path

from publish import publishable, results
from ztransport_bench.plan.variants import CONTROLS
from ztransport_bench.record import open_run
from ztransport_bench.report.format import cells, words
from ztransport_bench.stats import statistics as st
from ztransport_bench.stats.statistics import Summary
from ztransport_bench.stats.sweep import main_sweep

PREFIX = "memory"
FEWER = "fewer"
"""The subfolder with the same run for fewer connections."""


def is_memory(record: Path) -> bool:
    """Whether a record was made for this section. Only the start of its name tells."""
    return record.name.startswith(PREFIX)


def paragraphs(record: Path, summary: Summary) -> list[str]:
    """Return the table and its caption. Raises SystemExit if the two runs do not fit together."""
    fewer = st.summarise(open_run(record / FEWER))
    publishable.check_run(record / FEWER, fewer, [])
    few_count, many_count = (run.scenario.custom["connections"] for run in (fewer, summary))
    if few_count >= many_count:
        raise SystemExit(f"{record / FEWER} must have fewer --connections than {record}")
    few_bytes = _memory_bytes(fewer)
    many_bytes = _memory_bytes(summary)
    if few_bytes.keys() != many_bytes.keys():
        raise SystemExit(f"{record} and {record / FEWER} must have the same --variant")

    sweep = main_sweep(summary)
    added_kib = []
    for variant, byte_count in many_bytes.items():
        added_bytes = (byte_count - few_bytes[variant]) / (many_count - few_count)
        added_kib.append(f"{added_bytes / 1024:.0f}")
    texts_by_title = {
        "Variant": [words.way(variant, sweep.tls_owner) for variant in many_bytes],
        "Encrypts": [sweep.choice_of(variant) or "nothing" for variant in many_bytes],
        f"{few_count:,} connections, MiB": [
            cells.mebibytes(few_bytes[name]) for name in many_bytes
        ],
        f"{many_count:,} connections, MiB": [cells.mebibytes(size) for size in many_bytes.values()],
        "Each further connection, KiB": added_kib,
    }
    caption = f"The run with {few_count:,} connections is in the record's subfolder `{FEWER}`."
    return [results.table_from_columns(texts_by_title, 2), caption]


def _memory_bytes(summary: Summary) -> dict[str, int]:
    """Return each variant's memory at the stated rate, in the order of the page's tables."""
    sweep = main_sweep(summary)
    sizes = {}
    for variant in sweep.by_choice(name for name in sweep.variants if name not in CONTROLS):
        costs = sweep.stated.of(variant) if sweep.stated else None
        if not (costs and costs.server_memory_bytes):
            raise SystemExit(f"a run has no memory for {variant}: measure it again, with a --rate")
        sizes[variant] = costs.server_memory_bytes
    return sizes
