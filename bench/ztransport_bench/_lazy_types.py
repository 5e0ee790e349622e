"""The public types. Each loads when it is first named, since measured processes need none."""

import importlib
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from matplotlib.figure import Figure as Figure

    from ztransport_bench.columns import Runs as Runs
    from ztransport_bench.report.answer import Answer as Answer
    from ztransport_bench.stats.terms import Reason as Reason
    from ztransport_bench.verdict.capacity_rules import Capacity as Capacity
    from ztransport_bench.verdict.judged import Decision as Decision
else:
    _MODULES = {
        "Answer": "report.answer",
        "Capacity": "verdict.capacity_rules",
        "Decision": "verdict.judged",
        "Figure": "report.charts.plots",
        "Reason": "stats.terms",
        "Runs": "columns",
    }

    def __getattr__(name):
        if name not in _MODULES:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(importlib.import_module(f"ztransport_bench.{_MODULES[name]}"), name)
