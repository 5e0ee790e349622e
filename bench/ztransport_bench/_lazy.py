"""Types for annotations, whose modules load only when ``typing.get_type_hints`` resolves them."""

import importlib
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from matplotlib.figure import Figure as Figure

    from ztransport_bench.columns import Runs as Runs
    from ztransport_bench.report.answer import Answer as Answer
else:
    _MODULES = {"Runs": "columns", "Answer": "report.answer", "Figure": "report.charts.plots"}

    def __getattr__(name):
        if name not in _MODULES:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(importlib.import_module(f"ztransport_bench.{_MODULES[name]}"), name)
