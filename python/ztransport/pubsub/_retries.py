"""Throttles the publishes that a full partition has refused."""

from __future__ import annotations

import math
import random
from collections.abc import Mapping
from typing import Final
from weakref import WeakValueDictionary

_PROBE_SECONDS: Final = 0.02


class RetryBudget:
    """Admits one retry each `_PROBE_SECONDS`, and two more for each retry that succeeds.

    Thousands of calls that all resend their payloads would starve the subscribers that could make
    space. No call waits for another, because a small message may fit where a large one does not.
    """

    def __init__(self) -> None:
        self._credit, self._probe_at, self._calls = 0, -math.inf, 0

    def note_call(self) -> None:
        """Count another refused publish. Pauses get jitter once several share the budget."""
        self._calls += 1

    def note_success(self) -> None:
        """Allow two more retries, because the partition has accepted one."""
        self._credit += 2

    def jittered(self, pause: float) -> float:
        """Shorten a pause at random, so that the refused publishes do not all retry at once."""
        return pause * random.uniform(0.5, 1) if self._calls > 1 else pause  # noqa: S311

    def admits(self, now: float) -> bool:
        """Whether a call may send its payload again, which uses up some of the budget."""
        if self._credit:
            self._credit -= 1
        elif now >= self._probe_at:
            self._probe_at = now + _PROBE_SECONDS
        else:
            return False
        return True


_budgets: Final[WeakValueDictionary[object, RetryBudget]] = WeakValueDictionary()


def join_budget(server: object, metadata: Mapping[str, bytes]) -> RetryBudget:
    """Add a refused publish to the budget for its server, topic, and key or partition."""
    budget = _budgets.setdefault((id(server), *metadata.items()), RetryBudget())
    budget.note_call()
    return budget
