"""The rules for retrying a call. They do no I/O, and take the time as an argument.

A call is tried once at each peer. A group of one or two also tries the same peer again after a
pause, if the error may be temporary. A call that is too large goes to a peer with a higher limit.

Unlimited retries would multiply the load of overloaded servers, so they have a budget. Every five
calls add one retry, a group with few calls may still retry 10 a second, and at most 100 are saved
up. A retry is free if it adds no load: the first peer is disconnected, is shutting down or has no
handler.
"""

from __future__ import annotations

from typing import Final, Literal

from ztransport._errors import (
    Closed,
    ConfigurationError,
    DeadlineExceeded,
    Error,
    NoHandler,
    ProtocolError,
    Rejected,
    ShuttingDown,
    UsedAfterFork,
    WrongThread,
)
from ztransport._ztransport import CallCounts

RETRIES_PER_CALL: Final = 0.2
"""The fraction of one retry that each call adds to a group's retry budget."""

RETRIES_SAVED_MAX: Final = 100
"""The most retries that the retry budget can save up, and so the size of a burst of retries."""

RETRIES_RESERVE: Final = 20
RETRIES_PER_SECOND: Final = 10
"""The retry budget starts with a reserve, which refills at this rate, so that a group with few
calls can retry too.
"""

LOCAL_ERRORS: Final = (Closed, ConfigurationError, UsedAfterFork, WrongThread)
"""Errors of this process, which no other peer would avoid."""

UNANSWERED: Final = (ConnectionError, DeadlineExceeded, ProtocolError, ShuttingDown)
"""Errors that leave a call without a reply: timeouts, and the causes of a lost connection."""

Cost = Literal["never", "free", "budget"]


def is_final_rejection(error: Error) -> bool:
    """Whether an error is the application's answer. It ends a call, and shows that a peer works."""
    return isinstance(error, Rejected) and not error.retry_safe


def retry_cost(error: Error, *, idempotent: bool, is_connected: bool, has_run: bool) -> Cost:
    """Decide whether a failed call is retried: never, for free, or from the retry budget.

    ``is_connected`` is whether the peer still takes calls, and ``has_run`` whether an earlier
    attempt may have run. A free retry adds no load: either no handler has seen the call, or the
    only peer that had it is gone.
    """
    if isinstance(error, LOCAL_ERRORS):
        return "never"
    if error.retry_safe:
        return "free" if not is_connected or isinstance(error, NoHandler) else "budget"
    if idempotent and isinstance(error, UNANSWERED):
        return "budget" if is_connected or has_run else "free"
    return "never"


class RetryBudget:
    """A token bucket that keeps retries to a fraction of the calls."""

    def __init__(self, counts: CallCounts, now: float) -> None:
        self._counts = counts
        self._calls_credited = 0
        self._tokens = float(RETRIES_RESERVE)
        self._refilled_at = now

    def withdraw(self, now: float) -> bool:
        """Pay for one retry, if the budget allows it."""
        refilled = min(
            RETRIES_RESERVE, self._tokens + RETRIES_PER_SECOND * (now - self._refilled_at)
        )
        calls = self._counts.calls
        earned = max(self._tokens, refilled) + RETRIES_PER_CALL * (calls - self._calls_credited)
        self._tokens, self._refilled_at = min(earned, RETRIES_SAVED_MAX), now
        self._calls_credited = calls
        if self._tokens < 1:
            return False
        self._tokens -= 1
        return True
