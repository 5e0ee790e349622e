"""Presents a run's statistics: on the terminal, as an HTML page, as CSV and as charts.

The names here are released API. The modules of this package import from each other instead.
"""

from __future__ import annotations

import importlib.util
from typing import TYPE_CHECKING

from ztransport_bench.report import answer as answer
from ztransport_bench.report.markdown import grid_text, quantity, table, whole
from ztransport_bench.report.verbose import details, reasons, tables
from ztransport_bench.report.words import Grid, estimate

__all__ = [
    "Grid",
    "cost_grid",
    "details",
    "estimate",
    "grid_text",
    "key_grids",
    "part_grid",
    "quantity",
    "ratio",
    "reasons",
    "table",
    "tables",
    "whole",
]

if TYPE_CHECKING:
    from ztransport_bench._compat.report import cost_grid, key_grids, part_grid, ratio
else:
    # The deprecated functions load on first use, because their module imports this package.
    # So do submodules, which earlier releases had imported along with it.
    def __getattr__(name):
        if name in __all__:
            return getattr(importlib.import_module("ztransport_bench._compat.report"), name)
        if name.isidentifier() and importlib.util.find_spec(f"{__name__}.{name}"):
            return importlib.import_module(f"{__name__}.{name}")
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
