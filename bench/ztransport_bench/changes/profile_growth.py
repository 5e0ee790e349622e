"""Finds the functions that explain a rise in CPU time, from profiles that took turns."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from statistics import fmean, stdev

NAMES_MAX = 3
ROUNDS_MIN = 6
ERRORS_MIN = 4.0
"""A change must exceed this many standard errors, since many functions are compared."""
OWN_SHARE_MIN = 0.08
"""Two processes can differ by nearly this much in the time of one function."""
RISE_SHARE_MIN = 0.25
"""A function must explain this much of the rise. Otherwise the cause may be where no profile shows
it, as in a child process.
"""
SERVER_SHARE_MIN = 0.02
"""A function must also have added this much of the server's earlier time."""

Round = Sequence[Mapping[str, float]]
"""The seconds of each function under the same load: in the new code, and in the earlier."""


def find_grown_functions(
    rounds: Sequence[Round], messages: float, before_us: float, now_us: float
) -> list[str]:
    """Name the functions that grew most, given the measured CPU times for each message."""
    if len(rounds) < ROUNDS_MIN or not messages:
        return []
    names: set[str] = set()
    for new, old in rounds:
        names.update(new, old)
    added_s = {name: _clear_change_s(rounds, [name]) for name in sorted(names)}
    grown = [name for name in added_s if added_s[name] > 0]
    shrunk = [name for name in added_s if added_s[name] < 0]
    # Work that has only moved, or whose function was renamed, is missing elsewhere. So a function
    # counts only with what it adds beyond all that the others have lost.
    net_s = {name: _clear_change_s(rounds, [name, *shrunk]) for name in grown}

    least_us = max(RISE_SHARE_MIN * (now_us - before_us), SERVER_SHARE_MIN * before_us)
    largest_s = max(net_s.values(), default=0)
    least_s = max(least_us * messages / 1e6, RISE_SHARE_MIN * largest_s)
    ranked = sorted(net_s, key=net_s.__getitem__, reverse=True)
    return [name for name in ranked[:NAMES_MAX] if net_s[name] > least_s]


def _clear_change_s(rounds: Sequence[Round], names: Sequence[str]) -> float:
    """Return the time that some functions added in all rounds; 0 if noise can explain it."""
    earlier_s = []
    changes_s = []
    for new, old in rounds:
        new_s = sum(new.get(name, 0.0) for name in names)
        old_s = sum(old.get(name, 0.0) for name in names)
        earlier_s.append(old_s)
        changes_s.append(new_s - old_s)
    standard_error_s = stdev(changes_s) / math.sqrt(len(rounds))
    noise_s = max(ERRORS_MIN * standard_error_s, OWN_SHARE_MIN * fmean(earlier_s))
    return sum(changes_s) if abs(fmean(changes_s)) > noise_s else 0.0
