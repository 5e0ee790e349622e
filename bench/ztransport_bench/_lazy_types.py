"""The public types. Each loads when it is first named, since measured processes need none."""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from matplotlib.figure import Figure as Figure

    from ztransport_bench.columns import Runs as Runs
    from ztransport_bench.report.answer import Answer as Answer
    from ztransport_bench.stats.terms import Reason as Reason
    from ztransport_bench.verdict.capacity_rules import Capacity as Capacity
    from ztransport_bench.verdict.judged import Decision as Decision
else:
    _HOMES = {
        "Answer": "ztransport_bench.report.answer",
        "Capacity": "ztransport_bench.verdict.capacity_rules",
        "Decision": "ztransport_bench.verdict.judged",
        "Figure": "ztransport_bench.report.charts.plots",
        "Reason": "ztransport_bench.stats.terms",
        "Runs": "ztransport_bench.columns",
    }

    def __getattr__(name):
        from ztransport._base.lazy import (
            load,  # The processes of baselines must not load ztransport.
        )

        return load(globals(), _HOMES, name)
