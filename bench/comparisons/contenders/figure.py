"""Draws the contenders' results as one picture; the arguments are RECORD and PICTURE.

There is one panel for each workload, measured over TLS with client and server on separate cores. A
bar is the median of the repetitions, and its whisker spans the lowest to the highest.
"""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

import matplotlib as mpl
from matplotlib.figure import Figure

from comparisons import bootstrap
from comparisons.contenders.plan import CONTENDERS
from comparisons.contenders.processes import CROSS, TLS
from comparisons.contenders.protocol import ALL_WORKS, BULK_1M, CALLS, EACH, PING
from comparisons.contenders.rounds import SEED
from ztransport_bench import record
from ztransport_bench.report.charts import plots
from ztransport_bench.report.format.markdown import quantities

PANELS = {
    PING: "requests/s,\n1 in flight",
    CALLS: "requests/s,\n64 in flight",
    EACH: "one-way\nmessages/s",
    BULK_1M: "bytes/s in\nmessages of 1 MiB",
}
OURS, OTHERS = "#1f87d1", "#aaaaaa"  # distinct on white and on black, and for colour-blind readers
WIDTH_INCHES = 8.6
HEAD_INCHES = 0.6
ROW_INCHES = 0.27


def rates(found: record.Record, work: str) -> dict[str, list[float]]:
    """Return each transport's rate per repetition: messages/s, or bytes/s for bulk workloads."""
    cells: Any = found["cells"]
    scale = ALL_WORKS[work].payload_bytes if ALL_WORKS[work].is_bulk else 1
    shown = {}
    for cell in cells:
        if (cell["work"], cell["security"], cell["placement"]) == (work, TLS, CROSS):
            shown[cell["contender"]] = [
                sample["count"] * scale / sample["seconds"] for sample in cell["samples"]
            ]
    return {name: shown[name] for name in reversed(CONTENDERS) if name in shown}


def draw(found: record.Record, picture: Path) -> None:
    """Draw one bar chart per workload, side by side; the file's suffix selects the format."""
    _draw({work: rates(found, work) for work in PANELS}, picture)


def _draw(by_work: dict[str, dict[str, list[float]]], picture: Path) -> None:
    measured = {name for bars in by_work.values() for name in bars}
    names = [name for name in reversed(CONTENDERS) if name in measured]
    with mpl.rc_context({**plots.STYLE, "svg.hashsalt": "contenders"}):
        figure = Figure((WIDTH_INCHES, HEAD_INCHES + ROW_INCHES * len(names)), layout="constrained")
        panels = figure.subplots(1, len(by_work), sharey=True)
        for panel, (work, bars) in zip(panels, by_work.items(), strict=True):
            for name, rounds in bars.items():
                row = names.index(name)
                rate = bootstrap.level(dict(enumerate(rounds)), SEED)
                assert rate is not None
                panel.barh(row, rate.median, 0.7, color=OURS if name.startswith("zt-") else OTHERS)
                panel.plot([min(rounds), max(rounds)], [row, row], "|-", color=plots.INK, ms=4)
                label = quantities(rate)[0]
                end = (max(rounds), row)
                panel.annotate(label, end, (5, 0), textcoords="offset points", va="center", size=9)
            panel.set(title=PANELS[work], xticks=[], xlim=(0, 1.45 * panel.get_xlim()[1]))
            panel.spines["bottom"].set_visible(False)
            panel.tick_params(length=0)
        panels[0].set_yticks(
            range(len(names)), [CONTENDERS[contender].title.replace("*", "") for contender in names]
        )
        undated = {"Date": None, "Creator": None} if picture.suffix == ".svg" else None
        figure.savefig(picture, metadata=undated)


if __name__ == "__main__":
    draw(record.read(Path(sys.argv[1])), Path(sys.argv[2]))
