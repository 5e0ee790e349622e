"""What a change has done to speed: this checkout and an earlier one, window by window in turn."""

from __future__ import annotations

from collections.abc import Callable

from ztransport_bench import report
from ztransport_bench.analysis import bootstrap
from ztransport_bench.contenders.processes import Cell
from ztransport_bench.contenders.protocol import Sample
from ztransport_bench.contenders.rounds import Results

Measure = Callable[[Cell], Sample]

HEADERS = ["contender", "work", "security", "placement", "rate", "CPU per message"]
NOTE = "This checkout divided by the one before: median of the rounds [95 % interval]."


def paired(measure: Measure, measure_before: Measure, before: Results) -> Measure:
    """Measure each cell in both checkouts, which take turns to begin. `before` gets its samples."""

    def both(cell: Cell) -> Sample:
        earlier = before.samples[cell]
        first = measure(cell) if len(earlier) % 2 else None
        earlier.append(measure_before(cell))
        return first or measure(cell)

    return both


def table(cells: list[Cell], after: Results, before: Results, seed: int) -> str:
    """Rate and processor time of each cell, divided by what they were before."""
    rows = []
    for cell in cells:
        rate = _ratio(after.rates(cell), before.rates(cell), seed)
        cost = _ratio(_costs(after.samples[cell]), _costs(before.samples[cell]), seed)
        rows.append([cell.contender, cell.work, cell.security, cell.placement, rate, cost])
    return f"{report.table(HEADERS, rows)}\n\n{NOTE}"


def _costs(samples: list[Sample]) -> list[float]:
    return [s.count and ((s.client_cpu_s or 0) + (s.server_cpu_s or 0)) / s.count for s in samples]


def _ratio(after: list[float], before: list[float], seed: int) -> str:
    over, base = ({n: value for n, value in enumerate(side) if value} for side in (after, before))
    found = bootstrap.ratio(over, base, seed)
    return "–" if found is None else f"{found.median:.2f} [{found.low:.2f} – {found.high:.2f}]"
