"""The outcome of `--check`. `gate` has the rules that lead to it."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from ztransport_bench.stats.intervals import INCONCLUSIVE
from ztransport_bench.stats.statistics import Scene
from ztransport_bench.stats.terms import Reason

PASSED = "passed"
FAILED = "failed"
ORDER = (FAILED, INCONCLUSIVE, PASSED)
"""The results, from the worst to the best."""

# An outcome has one of these causes as its basis.
CRASH = "crash"
LOSSES = "losses"
EXCEPTION = "exception"
RECORD = "record"
REJECTIONS = "rejections"
CHANGE = "change"
LOAD = "load"


class Outcome(NamedTuple):
    """A result, what it rests on, and the variants that show it. One that passed has no reason."""

    result: str
    basis: str
    variants: Mapping[str, Reason | None] = {}
    rate: float | None = None
    closed_loop: Scene | None = None
    """The closed loop, if the check failed by that load's lost messages, and by no others."""
