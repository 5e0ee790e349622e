"""Finds the functions that explain a rise in CPU time, from profiles that took turns."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from statistics import fmean, stdev

NAMES_MAX, ROUNDS_MIN = 3, 6
ERRORS_MIN = 4.0
"""A change must exceed this many standard errors, since many functions are compared."""
OWN_SHARE_MIN = 0.08
"""Two processes can differ by nearly this much in the time of one function."""
RISE_SHARE_MIN, SERVER_SHARE_MIN = 0.25, 0.02
"""A function must explain this much of the rise, and of the server's time. Otherwise the cause may
be where no profile shows it, as in a child process.
"""

Round = Sequence[Mapping[str, float]]
"""The seconds of each function under the same load: in the new code, and in the earlier."""


def find_grown_functions(
    rounds: Sequence[Round], messages: float, before_us: float, now_us: float
) -> list[str]:
    """Name the functions that grew most, given the measured CPU times for each message."""
    if len(rounds) < ROUNDS_MIN or not messages:
        return []
    names = sorted({name for sides in rounds for side in sides for name in side})
    least_s = (
        max(RISE_SHARE_MIN * (now_us - before_us), SERVER_SHARE_MIN * before_us) * messages / 1e6
    )
    added_s = {name: _clear_change_s(rounds, name) for name in names}
    # Work that has only moved, or whose function was renamed, is missing elsewhere.
    shrunk = [name for name in names if added_s[name] < 0]
    net_s = {name: _clear_change_s(rounds, name, *shrunk) for name in names if added_s[name] > 0}
    least_s = max(least_s, RISE_SHARE_MIN * max(net_s.values(), default=0))
    ranked = sorted(net_s, key=net_s.__getitem__, reverse=True)
    return [name for name in ranked[:NAMES_MAX] if net_s[name] > least_s]


def _clear_change_s(rounds: Sequence[Round], *names: str) -> float:
    """Return the time that some functions added in all rounds; 0 if noise can explain it."""
    totals = [[sum(side.get(name, 0.0) for name in names) for side in sides] for sides in rounds]
    changes = [new - old for new, old in totals]
    error = stdev(changes) / math.sqrt(len(rounds))
    level = fmean(old for _, old in totals)
    is_clear = abs(fmean(changes)) > max(ERRORS_MIN * error, OWN_SHARE_MIN * level)
    return sum(changes) if is_clear else 0.0
