"""Warns before a node's own certificates, their CAs or its revocation lists expire."""

from __future__ import annotations

import logging
import time
from contextlib import suppress
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from ztransport._backends.base import Driver
    from ztransport._ztransport import Material

NOTICE_SECONDS: Final = 7 * 86_400
CHECK_SECONDS: Final = 60.0
CRL_CHECK_SECONDS: Final = 1.0
"""The interval between checks if there are revocation lists, which may last only minutes."""
REPEAT_SECONDS: Final = 86_400
LEAF_SHARE: Final = 1 / 4
"""The last part of its life in which a certificate is overdue. Most are renewed at two thirds."""
NOTICE_SHARE: Final = 1 / 8
"""The last part of its life in which a list or a CA is overdue. Vault renews a list in its last
sixth.
"""

EXPIRES: Final = "%s: its %s certificate %s at %s: renew it, as peers refuse an expired one"
CA_EXPIRES: Final = (
    "%s: the CA %s above its certificate %s at %s: renew that CA in the chain and in every trust, "
    "as peers refuse certificates below an expired one"
)
CRL_EXPIRES: Final = (
    "%s: the revocation list of %s in %s %s at %s: fetch the next one, as new connections with "
    "certificates below that CA are refused without a current list"
)

KINDS: Final = ("server", "client")
"""The certificates in the order of `Material.expiries`."""

_logger = logging.getLogger("ztransport")


class Expiry:
    """Schedules the warnings about a list, or a certificate and its successors, in Unix time."""

    def __init__(self, end: int | None, notice: float = NOTICE_SECONDS) -> None:
        self._end = end
        self._due = (end or 0) - min(notice, NOTICE_SECONDS)

    def is_due(self, end: int | None, now: float) -> bool:
        """Whether to warn now about the certificate in use, which expires at ``end``."""
        if end is None:
            return False
        if end != self._end:
            # Renewal works, so a short-lived successor needs no warning until late in its life.
            self._end, self._due = end, end - min(NOTICE_SECONDS, (end - now) * LEAF_SHARE)
        if now < self._due:
            return False
        self._due = min(now + REPEAT_SECONDS, end) if now < end else now + REPEAT_SECONDS
        return True


class Notices:
    """Warns daily shortly before a certificate, a CA or a list expires, and when it does."""

    def __init__(self, node: str, material: Material) -> None:
        self._node = node
        lives = {end: end - start for (_, start, end), *_ in material._own_paths()}
        self._certificates = [
            Expiry(end, lives[end] * LEAF_SHARE if end in lives else NOTICE_SECONDS)
            for end in material.expiries
        ]
        self._others: dict[tuple[str, tuple[str, ...], int], Expiry] = {}

    def log_due(self, material: Material, now: float) -> None:
        """Log the warnings that are due for the settings in use."""
        for kind, schedule, end in zip(KINDS, self._certificates, material.expiries, strict=True):
            if end is not None and schedule.is_due(end, now):
                self._warn(EXPIRES, (kind,), end, now)
        self._others = {
            (text, names, end): self._others.get((text, names, end)) or Expiry(end, notice)
            for text, names, end, notice in _other_expiries(material)
        }
        for (text, names, end), schedule in self._others.items():
            if schedule.is_due(end, now):
                self._warn(text, names, end, now)

    def _warn(self, text: str, names: tuple[str, ...], end: int, now: float) -> None:
        verb = "expires" if now < end else "expired"
        with suppress(Exception):  # Log handlers are application code, and may raise.
            _logger.warning(text, self._node, *names, verb, datetime.fromtimestamp(end, UTC))


def _other_expiries(material: Material) -> Iterator[tuple[str, tuple[str, ...], int, float]]:
    """Yield the warning, its names, the expiry and the notice of all but the main certificates."""
    for (subject, leaf_start, leaf_end), *cas in material._own_paths():
        if leaf_end not in material.expiries:  # A further certificate, which SNI selects.
            yield EXPIRES, (subject,), leaf_end, (leaf_end - leaf_start) * LEAF_SHARE
        for ca, start, end in cas:
            # A short-lived CA that outlasts the certificate is probably replaced together with it.
            notice = NOTICE_SECONDS if end < leaf_end else (end - start) * NOTICE_SHARE
            yield CA_EXPIRES, (ca,), end, notice
    for file, ca, start, end in material._crl_periods():
        yield CRL_EXPIRES, (ca, file), end, (end - start) * NOTICE_SHARE


def of_cas(material: Material) -> dict[str, int]:
    """Return when each CA above the node's certificates expires: of namesakes, the first."""
    cas = ((ca, end) for path in material._own_paths() for ca, _, end in path[1:])
    return dict(sorted(cas, reverse=True))


async def keep_warning(node: str, in_use: Callable[[], Material], driver: Driver) -> None:
    """Log the `Notices` of a node, until cancelled."""
    notices = Notices(node, in_use())
    interval = CRL_CHECK_SECONDS if in_use()._crl_periods() else CHECK_SECONDS
    while True:
        notices.log_due(in_use(), time.time())
        if not driver.is_real_time():  # A mock clock would jump from check to check.
            return
        await driver.sleep(interval)
