"""The terms of a judgement: states, findings, and the reasons against a variant."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

from ztransport_bench._public import public

# The state of a result. `OVERLOADED` is also a cause.
CARRIED = "carried"
SATURATED = "saturated"
OVERLOADED = "overloaded"
NOT_MEASURED = "not measured"

# The finding of a comparison, unless it is a tie or inconclusive.
CHEAPER = "cheaper"
DEARER = "dearer"

# The status of a variant at one rate, against a budget.
MEETS = "within"
UNSURE = "inconclusive"
MISSES = "over"

# The causes for which a variant fails. A comment names the figures of a cause that has any.
FAILED = "messages failed"
CRASHED = "crashed"
GENERATOR_BEHIND = "the load generator fell behind"
REJECTS = "rejects"  # a share of the requests
SHEDS = "sheds"  # a share of the requests
MISSED = "unanswered, shed or late"  # a share of the requests
P99 = "p99"  # µs
REACHED = "reached"  # a throughput, and its concurrency if more in flight might raise it
CAPACITY = "above its capacity"  # that rate
NO_RATE = "no rate passed"
# No other rate or budget would mend these.
BROKEN = (FAILED, CRASHED)

# The causes for which a variant works, but loses to a better one.
MORE_CPU = "more CPU time"
EXPOSED = "plaintext inner hop"
LESS_CAPACITY = "less capacity"
OUTDONE = (MORE_CPU, EXPOSED, LESS_CAPACITY)

# The causes for which a run cannot tell. Near their limit, `REACHED` and `CAPACITY` are such too.
STALLED = "the machine stalled"
DISTURBED = "other programs disturbed it"
MOSTLY_KEPT_UP = "most windows kept up"
P99_UP_TO = "p99 up to"  # µs
P99_SPAN = "p99 from"  # the two ends of an interval, in µs
FEW_SAMPLES = "too few samples for p99"
FEW_BLOCKS = "too few blocks for p99"
NO_ANSWER = "no call was answered or acknowledged"
NOT_OFFERED = "rate not offered"
NOT_SUSTAINED = "no sustained load"
CUT_SHORT = "sustained load too short"
RIVAL_UNSURE = "a cheaper variant may fit"
BY_SIZE = "depends on the size"


@public
@dataclass(frozen=True, slots=True)
class Reason:
    """Why a variant is ruled out or inconclusive: a `cause`, and the `figures` that support it.

    The cause is a name such as "overloaded" or "p99". In `figures`, latencies are in µs, rates are
    in messages per second, and shares range from 0 to 1.
    """

    cause: str
    figures: tuple[float, ...] = ()


class Division(NamedTuple):
    """Some variants, divided by whether they carry a load: they do, do not, or may."""

    able: list[str]
    failed: dict[str, Reason]
    unsure: dict[str, Reason]
