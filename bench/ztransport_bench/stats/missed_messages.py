"""Counts the messages that missed: those that were unanswered, shed or later than a budget.

The decision, `--check` and the pytest fixture all judge a rate by this count.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from ztransport_bench.record import Record, validity
from ztransport_bench.record.window import Window
from ztransport_bench.stats import metrics

LATE_SHARE = 0.01
"""The share of the requests that a budget for the p99 allows to be late."""
STALLS_MAX = 5
"""On a busy machine, each process on a request's way can be as late as the load generator was."""
TIME_SLICE_S = 0.004
"""The least delay to expect of other programs, which may spare the load generator's core."""
PAUSE_SHARE = 0.05
PAUSE_MIN = 5
"""This many late messages in one window show a pause of the server, and not a rare slow call."""
STARVED_SHARE = 0.75
"""A server that ran or waited for a core for this share of a window had no time to spare."""
DISCONNECTIONS = frozenset({"ConnectionLost", "ConnectFailed", "UNAVAILABLE", "HTTP 502"})
"""The errors of a message whose server has gone, also behind a proxy."""
LATENCY_S_MAX = 3600.0
BISECTIONS = 32
"""The search for the tightest budget starts at that latency, and halves its range this often."""


class Count(NamedTuple):
    """Of the `offered` messages, some `missed`. The machine explains `stalled` of those.

    The missed ones were `shed`, `late`, `failed` or `unsent`, or else unanswered.
    """

    offered: float
    missed: float
    stalled: float
    shed: float = 0
    late: float = 0
    failed: float = 0
    unsent: float = 0

    @property
    def share(self) -> float:
        """The share that missed."""
        return self.missed / max(1, self.offered)

    @property
    def own_share(self) -> float:
        """The share that missed through the server's fault."""
        return (self.missed - self.stalled) / max(1, self.offered)


class Windows:
    """Open-loop windows, which a summary keeps in order to count them for any budget."""

    def __init__(self, windows: Iterable[Window] = ()) -> None:
        self._windows = tuple(windows)

    def __iter__(self) -> Iterator[Window]:
        return iter(self._windows)


def count_shed(window: Window) -> int:
    """Count the replies that were `Overloaded`. Older records know that only for gRPC."""
    return window.statuses.get("RESOURCE_EXHAUSTED", 0) if window.shed is None else window.shed


def count_at_rate(
    short: Windows, sustained: Windows, budget_s: float | None
) -> tuple[Count, Count]:
    """Count all windows at a rate, and the sustained load alone. Both must be within the limit.

    Short windows restart the server and its timers, so they must not dilute a pause.
    """
    sustained_count = count_windows(sustained, budget_s)
    total = _add_counts([count_windows(short, budget_s), sustained_count])
    return total, sustained_count


def count_windows(windows: Windows, budget_s: float | None) -> Count:
    """Count some windows together."""
    return _add_counts(_count_window(window, budget_s) for window in with_continuations(windows))


def with_continuations(windows: Iterable[Window]) -> list[Window]:
    """Add the load that followed each window until its outage ended. No cost is taken from it."""
    parts = []
    for window in windows:
        parts.append(window)
        parts.extend(window.continuations)
    return parts


def has_lost_server(window: Window, manifest: Record) -> bool:
    """Whether a process crashed or a connection broke. The rest of the load then shows nothing."""
    has_crash = any(crash["cause"] in window.reasons for crash in manifest.get("crashes", ()))
    return has_crash or not DISCONNECTIONS.isdisjoint(window.errors)


def is_starved(window: Window) -> bool:
    """Whether other programs kept a server from a load that its cores could carry.

    A server that pauses or blocks does not wait for a core, so a busy machine does not excuse it.
    """
    if window.server_runnable_share is None or window.server_busy_share is None:
        return False
    wanted_share = window.server_runnable_share + (window.steal_share or 0)
    if wanted_share < STARVED_SHARE or not window.sent:
        return False
    busy_s_per_message = window.server_busy_share * window.seconds / window.sent
    needed_share = busy_s_per_message * window.rate
    could_carry = needed_share < validity.SATURATED_SHARE
    return could_carry and validity.is_disturbed(window, ignores_late_sends=True)


def p99_us(short: Windows, sustained: Windows, least_us: float) -> float:
    """Return the tightest budget from `least_us` on that the windows meet; infinite if none."""

    def meets(budget_s: float) -> bool:
        return all(count.share <= LATE_SHARE for count in count_at_rate(short, sustained, budget_s))

    low_s = least_us / 1e6
    high_s = LATENCY_S_MAX
    if meets(low_s):
        return least_us
    if not meets(high_s):
        return math.inf
    for _ in range(BISECTIONS):
        middle_s = (low_s + high_s) / 2
        if meets(middle_s):
            high_s = middle_s
        else:
            low_s = middle_s
    return 1e6 * high_s


def _add_counts(counts: Iterable[Count]) -> Count:
    """Add up each field. The count of zeros gives the fields a value if there is no other."""
    fields = zip(Count(0, 0, 0), *counts, strict=True)
    return Count(*map(sum, fields))


def _count_window(window: Window, budget_s: float | None) -> Count:
    outcomes = metrics.outcomes([window])
    offered = outcomes["offered"]
    lost = offered - window.count
    shed_replies = count_shed(window)
    unsent = window.errors.get("Unsent", 0)

    # A reply over the budget is the server's fault only if it is later than a stall explains.
    stall_s = _stall_s(window, budget_s) if budget_s else 0.0
    tolerated_s = budget_s + stall_s if budget_s else None
    late_by_server = _count_later_than(window, tolerated_s)
    late_by_stall = _count_later_than(window, budget_s) - late_by_server if stall_s else 0

    # A send that waits for the server counts as capped. If none was, the load generator left
    # messages unsent because it was stalled itself.
    unsent_by_stall = unsent if window.in_flight_capped == 0 else 0

    missed_by_server = late_by_server + lost - unsent_by_stall
    many_missed = missed_by_server >= max(PAUSE_MIN, PAUSE_SHARE * offered)
    # A pause that begins as a window ends delays few messages, but the probe waits for it too.
    was_silent = window.silent_s > (tolerated_s or math.inf)
    withheld = _count_withheld(window, tolerated_s or 0.0) if many_missed or was_silent else 0.0

    # A reply can be both shed and late, so their sum can exceed the number of replies.
    missed_replies = min(window.count, shed_replies + late_by_server + late_by_stall)
    missed = lost + missed_replies + withheld
    stalled = late_by_stall + unsent_by_stall
    if is_starved(window):
        stalled = missed - outcomes["failed"]
    return Count(
        offered=offered + withheld,
        missed=missed,
        stalled=stalled,
        shed=shed_replies + window.errors.get("Overloaded", 0),
        late=missed_replies - shed_replies + withheld,
        failed=outcomes["failed"],
        unsent=unsent,
    )


def _count_later_than(window: Window, seconds: float | None) -> int:
    if not seconds:
        return 0
    latencies = window.histogram("response")
    return latencies.above(round(1e9 * seconds)) if latencies else 0


def _stall_s(window: Window, budget_s: float) -> float:
    """Return the latency that the machine may have added to a window's messages."""
    if not validity.is_disturbed(window):
        return 0.0
    service = window.histogram("service")
    if service and service.value_at(0) > 1e9 * budget_s:  # Even its fastest reply is late.
        return 0.0
    delays = window.histogram("send_delay")
    send_delay_s = delays.value_at(0.99) / 1e9 if delays else 0.0
    return STALLS_MAX * max(TIME_SLICE_S, send_delay_s)


def _count_withheld(window: Window, budget_s: float) -> float:
    """Count the messages that a pause beyond a window's end would have made late.

    The load generator waits for the server instead of sending them (coordinated omission), so a
    freeze of any length would otherwise cost only the rest of one short window.
    """
    overrun_s = window.seconds - (window.seconds_asked or math.inf)
    return float(window.rate * max(0.0, overrun_s - budget_s))
