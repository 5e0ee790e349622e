"""Reads from a run's windows what the followers of `--brokers` did."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field

from ztransport_bench.analysis.record import Record

BACKGROUND_SHARE_MIN = 0.5
"""A follower is named for background work if it does this much of what the busiest broker does."""


@dataclass(frozen=True, slots=True)
class Findings:
    """Followers by their numbers, which are those of `BENCH_BROKER`."""

    behind: list[int] = field(default_factory=list)
    """Those that were still at work after a sustained load."""
    in_background: list[int] = field(default_factory=list)
    """Those with much of the brokers' CPU time between windows."""
    cut_share: float = 0.0
    """The share of the windows that ended before the brokers' work did."""


def summarise_followers(windows: Sequence[Record]) -> Findings:
    """Summarise the windows that had followers."""
    if not (own := [window for window in windows if "followers" in window]):
        return Findings()
    behind = {number for window in own for number in window["followers"].get("behind", ())}
    cut = sum(not window["followers"]["is_whole"] for window in own)
    return Findings(sorted(behind), _in_background(own), cut / len(own))


def _in_background(windows: Sequence[Record]) -> list[int]:
    used_s = Counter[int]()
    for window in (one for one in windows if "between" in one):
        followers_s = window["followers"].get("between_cpu_s", ())
        used_s.update(
            dict(enumerate([window["between"]["cpu_s"] - sum(followers_s), *followers_s]))
        )
    least_s = BACKGROUND_SHARE_MIN * max(used_s.values(), default=0)
    return [number for number, seconds in used_s.items() if number and seconds > least_s]


def cpu_share(windows: Sequence[Record]) -> float | None:
    """Return the followers' part of the brokers' CPU time; None if there are no followers."""
    own = [window for window in windows if "followers" in window]
    followers_us = sum(sum(one["followers"]["cpu_us"]) * one["count"] for one in own)
    brokers_us = sum((one["cpu_us"]["broker"] or 0) * one["count"] for one in own)
    return float(followers_us / brokers_us) if brokers_us else None
