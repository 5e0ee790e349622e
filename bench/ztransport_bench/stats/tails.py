"""The latency of all requests at one rate, with no window left out.

Comparisons leave out the windows that other work on the machine disturbed. That lowers a p99, so a
latency budget is judged by these figures instead.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

from ztransport_bench.record import Record, histograms, validity
from ztransport_bench.record.limits import Limits
from ztransport_bench.record.window import Window, responses_by_generation
from ztransport_bench.stats import intervals, metrics
from ztransport_bench.stats.intervals import Estimate
from ztransport_bench.stats.missed_messages import LATE_SHARE, Windows, count_shed, has_lost_server

CUT_S_MIN = 5.0
"""A sustained load that was cut to less than this, and by over half, confirms no budget: it would
miss even a frequent pause.
"""


@dataclass(frozen=True, slots=True)
class Tail:
    """What became of the requests of some open-loop windows, valid or not.

    The windows were planned to last `seconds` together, and `window_s` at most. `count` requests
    were completed, and `lost` ones failed, were shed or got no reply. The percentiles are those of
    the completed requests, however few; `p99_interval` needs 1,000.

    Of the completed requests, the handler answered `shed` with `Overloaded`. If the run has a
    budget, up to `LATE_SHARE` of them count as the slowest in the p99. Beyond that, none is met.
    """

    seconds: float
    window_s: float
    count: int
    lost: int
    is_overloaded: bool
    p50_us: float | None
    p99_us: float | None
    slowest_us: float | None
    p99_interval: Estimate | None
    shed: int = 0
    server_cpu_us: float | None = None
    """The CPU time of the server's side for a message. Sustained load includes background work."""
    p999_us: float | None = None
    unsent: int = 0
    """The `lost` requests that the load generator could not send."""
    planned_s: float = 0.0
    """The length of a sustained load if all its messages had fitted in memory."""
    rejected: int = 0
    """The completed requests whose reply was a rejection, including the `shed` ones."""
    failed: int = 0
    """The `lost` requests that ended with an error."""
    has_backlog: bool = False
    """Like `is_overloaded`, but also by the windows that had lost their server."""
    windows: Windows = field(default_factory=Windows, repr=False, compare=False)

    @property
    def has_lost_server(self) -> bool:
        """Whether the load fell behind only because its server had gone."""
        return self.has_backlog and not self.is_overloaded

    @property
    def is_cut(self) -> bool:
        """Whether a sustained load was shortened, so that its messages fit in memory."""
        return self.seconds < self.planned_s

    @property
    def is_too_short(self) -> bool:
        """Whether a sustained load was cut so far that it confirms no budget."""
        return self.seconds < min(CUT_S_MIN, self.planned_s / 2)


def pool_windows(windows: Sequence[Window], manifest: Record, limits: Limits) -> Tail | None:
    """Pool one variant's windows at one rate; None if there are none, or in closed loop."""
    if not windows or windows[0].load != "open":
        return None
    generations = sorted({window.generation for window in windows})
    by_generation = responses_by_generation(windows, generations)
    pooled = histograms.merged(by_generation)
    count = sum(window.count for window in windows)
    shed = sum(map(count_shed, windows))

    p50_us = p99_us = slowest_us = None
    if pooled:
        shares = [0.5, _p99_share(shed, count, limits), 1]
        p50_us, p99_us, slowest_us = (latency_ns / 1e3 for latency_ns in pooled.curve(shares))

    blocks = len({window.block for window in windows})
    resampled = intervals.percentiles(by_generation, [0.99], blocks, manifest["seed"]).get(0.99)
    estimate = resampled.estimate() if resampled else None
    p99_interval = None
    if estimate and p99_us:  # The interval keeps its relative width, around the p99 found above.
        p99_interval = estimate.scaled(p99_us / estimate.median)

    lengths_s = [window.seconds_asked or window.seconds for window in windows]
    outcomes = metrics.outcomes(windows)
    cpu_us = sum(map(_server_cpu_us, windows))
    judged_windows = [_without_final_wait(window) for window in windows]
    served_windows = [window for window in judged_windows if not has_lost_server(window, manifest)]
    return Tail(
        seconds=sum(lengths_s),
        window_s=max(lengths_s),
        count=count,
        lost=outcomes["offered"] - count,
        is_overloaded=metrics.is_overloaded(served_windows, manifest),
        p50_us=p50_us,
        p99_us=p99_us,
        slowest_us=slowest_us,
        p99_interval=p99_interval,
        shed=shed,
        server_cpu_us=cpu_us / count if cpu_us else None,
        p999_us=histograms.percentile_us(pooled, 0.999),
        unsent=sum(window.errors.get("Unsent", 0) for window in windows),
        rejected=sum(window.rejected or 0 for window in windows),
        failed=outcomes["failed"],
        has_backlog=metrics.is_overloaded(judged_windows, manifest),
        windows=Windows(windows),
        planned_s=sum(window.seconds_planned for window in windows),
    )


def _p99_share(shed: int, count: int, limits: Limits) -> float:
    """Return the share of the replies at which to read the p99.

    A shed request gets a quick reply, but a budget counts it as the slowest. That moves the p99 up.
    """
    if limits.p99_budget_s and 0 < shed <= LATE_SHARE * count:
        return min(1, 0.99 + shed / count)
    return 0.99


def _server_cpu_us(window: Window) -> float:
    """Return the CPU time of the server's side for all messages of a window."""
    return (metrics.value(window, metrics.SERVER_CPU) or 0) * window.count


def _without_final_wait(window: Window) -> Window:
    """Take the wait for a few unanswered messages out of a sustained load: it is no backlog."""
    if not window.is_sustained:
        return window
    errors = window.errors
    lost = sum(errors.get(name, 0) for name in validity.OVERLOAD_ERRORS)
    are_few = 0 < lost <= LATE_SHARE * (window.count + lost)
    if not are_few or "Unsent" in errors:
        return window
    latencies = window.histogram("response")
    if not latencies:
        return window
    last_reply_s = (window.seconds_asked or 0) + latencies.value_at(1) / 1e9
    return window.changed(errors={}, seconds=min(window.seconds, last_reply_s))
