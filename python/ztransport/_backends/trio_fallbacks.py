"""Logs where the backend falls back to Trio's public API, which costs CPU time."""

from __future__ import annotations

import logging
from contextlib import suppress

import trio

from ztransport._backends import trio_internals
from ztransport._backends.safe_mode import VARIABLE, is_safe_mode

_logger = logging.getLogger("ztransport")
_logged: set[tuple[str, str]] = set()


def explain() -> tuple[str, str]:
    """Return the cause of this process's fallbacks, and the remedy."""
    version = trio.__version__
    if is_safe_mode():
        return f"{VARIABLE} is set", "unset it"
    newest = max(
        trio_internals.TESTED_VERSIONS, key=lambda version: [*map(int, version.split("."))]
    )
    remedy = f"upgrade ztransport, or install trio=={newest}"
    if not trio_internals.is_admitted():
        return f"Trio {version} is untested", remedy
    if version in trio_internals.TESTED_VERSIONS:
        remedy = "use an unpatched Trio, outside guest mode"
    return f"a self-test has failed on Trio {version}", remedy


def log_once(uses: list[str]) -> None:
    """Log in one line those fallbacks that this process has not logged yet.

    That is a warning, unless the program has chosen safe mode.
    """
    cause, remedy = explain()
    if new := [use for use in uses if (cause, use) not in _logged]:
        _logged.update((cause, use) for use in new)
        text = "falling back to Trio's slower public API for %s, because %s: %s"
        # Filters and handlers are application code, whose errors must not stop the engine.
        with suppress(Exception):
            _logger.log(
                logging.INFO if is_safe_mode() else logging.WARNING,
                text,
                ", ".join(new),
                cause,
                remedy,
            )
