"""Reads from a run's windows what the followers of `--brokers` did."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field

from ztransport_bench.record.window import Window

BACKGROUND_SHARE_MIN = 0.5
"""A follower is named for background work if it does this much of what the busiest broker does."""


@dataclass(frozen=True, slots=True)
class Findings:
    """What a report notes about the followers. They are numbered as in `BENCH_BROKER`."""

    still_working: list[int] = field(default_factory=list)
    """The brokers that were still at work after a sustained load. That may include the first."""
    in_background: list[int] = field(default_factory=list)
    """The followers with much of the brokers' CPU time between windows."""
    cut_share: float = 0.0
    """The share of the windows that ended before the brokers' work did."""


def summarise_followers(windows: Sequence[Window]) -> Findings:
    """Summarise the windows that had followers."""
    followers = [window.followers for window in windows if window.followers]
    if not followers:
        return Findings()
    return Findings(
        still_working=sorted({number for facts in followers for number in facts.still_working}),
        in_background=_find_background_workers(windows),
        cut_share=sum(not facts.is_whole for facts in followers) / len(followers),
    )


def _find_background_workers(windows: Sequence[Window]) -> list[int]:
    """Return the followers that used much CPU time between windows."""
    used_s = defaultdict[int, float](float)
    for window in windows:
        if not (window.followers and window.between):
            continue
        followers_s = window.followers.between_cpu_s
        # Broker 0 is the first one, which is no follower. The window's figure is that of all.
        used_s[0] += window.between.cpu_s - sum(followers_s)
        for number, seconds in enumerate(followers_s, 1):
            used_s[number] += seconds
    least_s = BACKGROUND_SHARE_MIN * max(used_s.values(), default=0)
    return [number for number, seconds in used_s.items() if number != 0 and seconds > least_s]


def cpu_share(windows: Sequence[Window]) -> float | None:
    """Return the followers' part of the brokers' CPU time; None if there are no followers."""
    windows = [window for window in windows if window.followers]
    followers_us = sum(
        sum(window.followers.cpu_us) * window.count for window in windows if window.followers
    )
    brokers_us = sum((window.cpu_us["broker"] or 0) * window.count for window in windows)
    return float(followers_us / brokers_us) if brokers_us else None
