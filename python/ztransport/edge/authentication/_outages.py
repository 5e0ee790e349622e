"""Tracks whether an LDAP directory answers, and shares a failed check among the waiting logins."""

from __future__ import annotations

import logging
import math
from collections import Counter
from contextlib import contextmanager
from typing import TYPE_CHECKING, Final, Protocol

import trio

from ztransport._errors import Rejected, error_reply
from ztransport.grpc import Status

if TYPE_CHECKING:
    from collections.abc import Iterator

PAUSE_SECONDS: Final = 1.0
"""Time after a timeout during which new logins fail at once, instead of queueing up again."""

LOG_SECONDS: Final = 60.0
"""Minimum interval between two log messages about failed checks."""

_logger = logging.getLogger("ztransport.edge")


class Outages:
    """The outcomes of the checks at one directory, and the logins that wait for one."""

    def __init__(self, url: str) -> None:
        self.url = url
        self.checks: Counter[str] = Counter(done=0, failed=0)
        self._waiting: dict[trio.CancelScope, bytes] = {}
        """The ``authorization`` header of each login in progress."""
        self._paused_until = self._log_at = -math.inf

    @property
    def has_answered(self) -> bool:
        """Whether any check has succeeded since the start."""
        return self.checks["done"] > 0

    @contextmanager
    def waiting(self, header: bytes) -> Iterator[None]:
        """Run a login. Raises `Rejected` if a check fails meanwhile whose failure it shares."""
        with trio.CancelScope() as scope:
            self._waiting[scope] = header
            try:
                yield
            except Rejected as error:
                if error.code == Status.UNAVAILABLE:
                    self._end_logins(header)
                raise
            finally:
                del self._waiting[scope]
        if scope.cancelled_caught:
            raise unavailable()

    def refuse_if_paused(self) -> None:
        """Raise `Rejected` if a check has just timed out."""
        if trio.current_time() < self._paused_until:
            raise unavailable()

    def failed(self, error: Exception, *, is_unreachable: bool, is_timeout: bool) -> None:
        """Count and log a failed check. An outage also ends all waiting logins.

        Other failures may be caused by one user's name or password, and must not harm the rest.
        """
        self.checks["failed"] += 1
        now = trio.current_time()
        if now >= self._log_at:
            self._log_at = now + LOG_SECONDS
            _logger.warning("%s", error)
        if is_timeout:
            self._paused_until = now + PAUSE_SECONDS
        if is_unreachable or is_timeout:
            self._end_logins(None)

    def _end_logins(self, header: bytes | None) -> None:
        """End the waiting logins with this header, or all of them."""
        for scope, own in self._waiting.items():
            if header in (None, own):
                scope.cancel()


class Monitored(Protocol):
    """What readiness and metrics need of a `Directory`."""

    _outages: Outages

    async def _reach(self) -> None: ...


def unavailable() -> Rejected:
    """Return the error for a login that the directory cannot check."""
    return error_reply(
        Status.UNAVAILABLE, "the directory cannot check passwords now: call again later"
    )
