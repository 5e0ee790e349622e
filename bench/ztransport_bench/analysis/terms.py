"""The terms of a judgement: states, findings, and the reasons against a variant."""

from __future__ import annotations

from dataclasses import dataclass

CARRIED, SATURATED, NOT_MEASURED = "carried", "saturated", "not measured"  # or `OVERLOADED`
CHEAPER, DEARER = "cheaper", "dearer"  # or a tie, or inconclusive
MEETS, UNSURE, MISSES = "within", "inconclusive", "over"  # a rate and a budget

# The causes, with the figures that each one has.
FAILED, OVERLOADED = "messages failed", "overloaded"
CRASHED, STALLED = "crashed", "the machine stalled"
GENERATOR_BEHIND = "the load generator fell behind"
REJECTS, SHEDS = "rejects", "sheds"  # a share of the requests
MISSED = "unanswered, shed or late"  # a share of the requests
P99, P99_UP_TO = "p99", "p99 up to"  # µs
P99_SPAN = "p99 from"  # the two ends of an interval, in µs
REACHED = "reached"  # a throughput, and its concurrency if more in flight might raise it
FEW_SAMPLES, FEW_BLOCKS = "too few samples for p99", "too few blocks for p99"
MOSTLY_KEPT_UP, DISTURBED = "most windows kept up", "other programs disturbed it"
NO_RATE, LESS_CAPACITY = "no rate passed", "less capacity"
MORE_CPU, EXPOSED = "more CPU time", "plaintext inner hop"
UNCHECKED, NOT_OFFERED = "no sustained load", "rate not offered"
RIVAL_UNSURE, CUT_SHORT = "a cheaper variant may fit", "sustained load too short"
CAPACITY = "above its capacity"  # that rate
BROKEN = (FAILED, CRASHED)  # No other rate or budget would help.
BY_SIZE = "depends on the size"
OUTDONE = (MORE_CPU, EXPOSED, LESS_CAPACITY)  # The variant works, but loses to a better one.


@dataclass(frozen=True, slots=True)
class Reason:
    """A `cause`, such as "overloaded" or "p99", and the `figures` that show it.

    Latencies are in µs, rates in messages per second, and shares from 0 to 1.
    """

    cause: str
    figures: tuple[float, ...] = ()
