"""Logs the refusals that only the edge's operator can prevent.

The client gets the cause too, but many retry it and then report only their own timeout.
"""

from __future__ import annotations

import logging
import math
import shlex
from typing import TYPE_CHECKING, Final

import trio

from ztransport._errors import Error, LimitExceeded

if TYPE_CHECKING:
    from collections.abc import Iterable

LOG_SECONDS: Final = 60.0
"""Minimum interval between two warnings with the same remedy."""

_logger = logging.getLogger("ztransport.edge")


def needing(remedy: str, error: Error) -> Error:
    """Mark a refusal for the log. `remedy` must be a constant, as each has its own rate limit."""
    error._operator_remedy = remedy
    return error


def limit_remedy(error: LimitExceeded) -> str:
    """Return the remedy for the limit that was exceeded. Only the error's text names the limit."""
    if "metadata" in error.cause or "HEADER_LIST_SIZE" in error.cause:
        return "Make the headers or trailers smaller"
    if "bytes" in error.cause:
        return "Raise --message-bytes-max, at the edge and at the server behind it"
    return "Raise that limit at the server behind the edge"


def with_another(flag: str, present: Iterable[str], new: str) -> str:
    """Spell out the options that add to a list. The new one alone would replace the list."""
    return " ".join(f"{flag} {shlex.quote(value)}" for value in (*present, new))


class MisconfigurationLog:
    """The rate-limited warnings of one edge."""

    def __init__(self) -> None:
        self._quiet_until: dict[str, float] = {}

    def note(self, method: str, error: Error) -> None:
        """Log a call's error if it is marked by `needing`."""
        if not (remedy := error._operator_remedy):
            return
        now = trio.current_time()
        if now >= self._quiet_until.get(remedy, -math.inf):
            self._quiet_until[remedy] = now + LOG_SECONDS
            _logger.warning("refused a call of %.200r: %s. %s", method, error.cause, remedy)
