"""The public types. Each loads when it is first named, since measured processes need none."""

import importlib
import typing
from typing import TYPE_CHECKING, TypeVar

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


_Class = TypeVar("_Class", bound=type)


def public(cls: _Class) -> _Class:
    """Make a class report the package as its module, so that its pickles survive a file's move."""
    # Annotations are looked up in `__module__`, so resolve them while that is still the file.
    cls.__annotations__ = typing.get_type_hints(cls)
    cls.__module__ = "ztransport_bench"
    return cls
