"""Warns before a node's own certificates expire."""

from __future__ import annotations

import logging
import time
from contextlib import suppress
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Callable

    from ztransport._backends.base import Driver

NOTICE_SECONDS: Final = 7 * 86_400
CHECK_SECONDS: Final = 60.0
REPEAT_SECONDS: Final = 86_400

EXPIRES: Final = "%s: its %s certificate %s at %s: renew it, as peers refuse an expired one"

KINDS: Final = ("server", "client")
"""The certificates in the order of `Material.expiries`."""

_logger = logging.getLogger("ztransport")


class Expiry:
    """Schedules the warnings about one certificate and its successors, in Unix time."""

    def __init__(self, end: int | None) -> None:
        self._end = end
        self._due = (end or 0) - float(NOTICE_SECONDS)

    def is_due(self, end: int | None, now: float) -> bool:
        """Whether to warn now about the certificate in use, which expires at ``end``."""
        if end is None:
            return False
        if end != self._end:
            # Renewal works, so a short-lived successor needs no warning until late in its life.
            self._end, self._due = end, end - min(NOTICE_SECONDS, (end - now) / 4)
        if now < self._due:
            return False
        self._due = min(now + REPEAT_SECONDS, end) if now < end else now + REPEAT_SECONDS
        return True


async def keep_warning(
    node: str, ends: Callable[[], tuple[int | None, ...]], driver: Driver
) -> None:
    """Warn daily during the last week of a certificate, and at its end, until cancelled."""
    schedules = [Expiry(end) for end in ends()]
    while True:
        now = time.time()
        for kind, schedule, end in zip(KINDS, schedules, ends(), strict=True):
            if end is not None and schedule.is_due(end, now):
                verb = "expires" if now < end else "expired"
                with suppress(Exception):  # Log handlers are application code, and may raise.
                    _logger.warning(EXPIRES, node, kind, verb, datetime.fromtimestamp(end, UTC))
        if not driver.is_real_time():  # A mock clock would jump from check to check.
            return
        await driver.sleep(CHECK_SECONDS)
