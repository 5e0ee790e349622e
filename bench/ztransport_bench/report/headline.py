"""`python -m ztransport_bench.headline RECORD`: write what a record says into the documentation.

Of a run of `ztransport bench run` that is the short table of costs in README.md, and the long
tables and the figure of docs/COSTS.md. Of a record of the contenders it is the README's table of
speeds. What stands between two marks is written by this and by nobody's hand; a test compares it
with the record that is named there.
"""

from __future__ import annotations

import argparse
import dataclasses
import re
import statistics as numbers
import sys
from collections.abc import Sequence
from pathlib import Path

from ztransport_bench import report
from ztransport_bench.analysis import record as records
from ztransport_bench.analysis import statistics
from ztransport_bench.analysis.record import Record, open_run
from ztransport_bench.analysis.statistics import CPU, PLAIN, TLS, Comparison, Summary
from ztransport_bench.contenders import figure as contenders
from ztransport_bench.contenders.protocol import BULK_64K, CALLS, ONEWAY
from ztransport_bench.report import figures, verdict

__all__ = ["costs", "main", "named_record", "section", "speeds", "summary_of"]

README, PAGE = Path("README.md"), Path("docs/COSTS.md")
FIGURE = records.KEPT / "cost-ratios.svg"
ALT = "CPU per message over plaintext, with intervals and the noise band"
WRITER = "python -m ztransport_bench.headline"

WORKLOADS = {
    "request-128-x64": "request and answer, 128 bytes",
    "publish-128-to-1": "one-way message, 128 bytes",
    "publish-64k-to-1": "one-way message, 64 KiB",
    "connect-128": "new connection",
}
"""What the README tells the costs of."""

CONTENDERS = {
    "asyncio": "asyncio",
    "uvloop": "uvloop",
    "zt-asyncio": "**ztransport** on asyncio",
    "zt-uvloop": "**ztransport** on uvloop",
}
"""Whose speeds the README tells."""


def summary_of(record: Path) -> Summary:
    """What a record says. Raises BenchError when it cannot be read."""
    return statistics.summarise(open_run(record))


def section(record: Path, summary: Summary) -> str:
    """The section of docs/COSTS.md as it has to be, marks included."""
    lines = [
        f"**{verdict.sentence(summary)}**",
        "",
        verdict.MEASURED_AS,
        *verdict.caveats(summary),
        *(line for grid in report.key_grids(summary) for line in ("", report.grid_text(grid))),
        "",
        "Ratios have their 95 % intervals. The noise is what two equal plaintext servers seem to "
        "differ by: a smaller difference is not resolved. " + _versions(summary.manifest),
        "",
        f"![{ALT}](../{FIGURE})",
        "",
        (
            f"`{summary.manifest['command']}` measured it, `{WRITER} {record}` wrote this section "
            f"and its figure; `ztransport bench report {record}` shows all the rest."
        ),
    ]
    return _marked("headline", record, lines)


def costs(record: Path, summary: Summary) -> str:
    """The README's table of costs, marks included."""
    found = {
        (scene.workload, scene.load): scene.between(TLS, PLAIN, CPU) for scene in summary.scenes
    }
    rows = [
        [title, *(_more(found.get((workload, load))) for load in ("open", "closed"))]
        for workload, title in WORKLOADS.items()
    ]
    headers = ["CPU time with TLS, beside plaintext", "at part load", "at full load"]
    return _marked("costs", record, [report.table(headers, rows)])


def _more(one: Comparison | None) -> str:
    """How much more encryption takes: "+9 %", "3.8 times", or that it is not measurable."""
    if one is None:
        return report.NONE
    if not one.is_resolved:
        return "not measurable"
    ratio = one.ratio.median
    return f"{ratio:.1f} times" if ratio >= verdict.TIMES_FROM else f"{ratio - 1:+.0%}"


def speeds(record: Path) -> str:
    """The README's table of speeds, marks included."""
    found = records.read(record)
    rates = [contenders.rates(found, work) for work in (CALLS, ONEWAY, BULK_64K)]
    rows = [
        [title, *(report.quantity(numbers.median(one[name])) for one in rates)]
        for name, title in CONTENDERS.items()
    ]
    headers = ["with TLS 1.3, each second", "requests", "one-way messages", "bytes in bulk"]
    return _marked("speeds", record, [report.table(headers, rows)])


def _marked(name: str, record: Path, lines: list[str]) -> str:
    return "\n".join([f"<!-- {name}: {record} -->", *lines, f"<!-- end of {name} -->"])


def _versions(manifest: Record) -> str:
    """Whose figures they are: the proxies with their TLS libraries, the processor and the day."""
    tools = manifest["programs"].values()
    told = [f"{one['version']} ({one['tls_library']})" for one in tools]
    where = f"{manifest['environment']['cpu_model']}, {manifest['begun_at'][:10]}"
    return f"Measured with {', '.join(told)} on {where}."


def named_record(text: str, name: str) -> Path:
    """The record whose section of this name stands in a text. Raises SystemExit without one."""
    found = re.search(rf"<!-- {name}: (\S+) -->", text)
    if found is None:
        raise SystemExit(f"there is no mark '<!-- {name}: RECORD -->' to write behind")
    return Path(found[1])


def _write(page: Path, name: str, written: str) -> None:
    text = page.read_text(encoding="utf-8")
    begin = re.escape(f"<!-- {name}: {named_record(text, name)} -->")
    pattern = f"{begin}.*?<!-- end of {name} -->"
    page.write_text(re.sub(pattern, lambda _: written, text, flags=re.DOTALL), encoding="utf-8")


def main(arguments: Sequence[str] | None = None) -> None:
    """Write what a record says into the pages, and the figure beside the records."""
    parser = argparse.ArgumentParser(WRITER, description=__doc__)
    parser.add_argument("record", type=Path, help="a run's folder, or a file of the contenders")
    record = parser.parse_args(arguments).record
    if record.suffix == ".json":
        _write(README, "speeds", speeds(record))
    else:
        summary = summary_of(record)
        _write(README, "costs", costs(record, summary))
        _write(PAGE, "headline", section(record, summary))
        _draw(summary)
    sys.stdout.write(f"the pages tell {record}\n")


def _draw(summary: Summary) -> None:
    opened = verdict.main_scene(summary)
    alone = dataclasses.replace(summary, scenes=[opened] if opened else [])
    drawn = figures.svg(figures.ratios(alone), "headline", ALT)
    FIGURE.write_text(drawn, encoding="utf-8")


if __name__ == "__main__":
    main()
