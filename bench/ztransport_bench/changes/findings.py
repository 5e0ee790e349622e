"""What a comparison of two runs finds, before a report puts it into words."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from ztransport_bench.changes.run_changes import METRICS, Change, Side
from ztransport_bench.stats import intervals, terms
from ztransport_bench.stats.terms import Reason
from ztransport_bench.verdict import outcomes

# The causes of a fault, with the figures that each one has.
MISSING = "is missing"
BROKEN = "is broken"  # the blocks that count, and all blocks
FEW_BLOCKS = "has too few blocks"  # their number
UNPAIRED = "was not measured in full on both sides"
FAILED = "failed"  # the messages of B, their share, and those of A
UNFINISHED = "unfinished"  # the same figures
LOSSES = (FAILED, UNFINISHED)
NO_FIGURE = {metric: f"has no {metric}" for metric in METRICS}
_FAILURES = (BROKEN, *LOSSES, terms.CRASHED, terms.REJECTS)
"""The faults that show B to be broken. The others only leave it unmeasured."""

# The reasons to distrust a result of `--before` that is not worse.
BACKGROUND = "background"
REFUSALS = "refusals"
UNFINISHED_RUN = "unfinished"

# A reason to distrust any result.
COLD = "cold"

# The reasons to distrust a result that is worse.
EARLIER_BACKGROUND = "earlier background"
EARLIER_REFUSALS = "earlier refusals"
BUSY_MACHINE = "busy machine"

Fault = tuple[str, Reason]
"""A variant or workload, and what is wrong with it in B."""


@dataclass(frozen=True, slots=True)
class Verdict:
    """The comparison of two runs, before it is put into words."""

    threshold: float
    changes: list[Change]
    regressions: list[Change]
    """The changes with a confirmed loss beyond the threshold."""
    doubts: list[Change]
    """The changes that may have such a loss, which is not confirmed."""
    faults: list[Fault]
    obstacle: str | None
    """Why the machine's drift cannot be divided out; None if it can."""
    drift: dict[str, float]
    """The machine's speed in B over that in A, by the reference of each kind of load."""
    possible_loss: float
    """For a pass, the largest loss beyond the threshold that a judged interval holds; else 0."""
    other_rates: Sequence[Sequence[Side]]
    """The closed loops that are judged in place of a rate which the runs do not share."""
    blind_spots: Sequence[str]
    """The other causes that keep the comparison from passing, as `blind_spots` names them."""

    @property
    def result(self) -> str:
        """The outcome, as that of `--check`: a failure outweighs any doubt."""
        if self.regressions or any(fault.cause in _FAILURES for _, fault in self.faults):
            return outcomes.FAILED
        if self.faults or self.doubts or self.possible_loss or self.blind_spots:
            return intervals.INCONCLUSIVE
        return outcomes.PASSED


@dataclass(frozen=True, slots=True)
class Conclusion:
    """The verdict on a change (dearer, cheaper, tie or inconclusive), and its deciding figure."""

    cost: str
    change: Change | None
    doubt: Reason | None = None

    @property
    def excuses_loss(self) -> bool:
        """Whether a cause other than the change can explain a loss."""
        return self.cost == intervals.INCONCLUSIVE and self.doubt is not None
