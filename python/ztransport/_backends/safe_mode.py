"""The setting that turns off task reuse, and the use of the event loops' internals for speed.

A few private parts have no public equivalent, and are read in safe mode too. The manual's
"Architecture" lists them.
"""

from __future__ import annotations

import functools
import logging
import os
from contextlib import suppress
from typing import Final

from ztransport._errors import ConfigurationError

VARIABLE: Final = "ZTRANSPORT_SAFE_MODE"
UNKNOWN_WAITS: Final = (
    "a drain may wait for its whole timeout, and an upload may raise an error that the program has "
    "already handled"
)
_VALUES: Final = {"": False, "0": False, "false": False, "1": True, "true": True}


def is_safe_mode() -> bool:
    """Read ``ZTRANSPORT_SAFE_MODE``. Raises `ConfigurationError` unless it is a boolean."""
    value = os.environ.get(VARIABLE, "")
    if value.lower() not in _VALUES:
        raise ConfigurationError(f"{VARIABLE} is {value!r}: set it to 1 or 0, or unset it")
    return _VALUES[value.lower()]


@functools.cache
def warn_of_failed_self_test(library: str, consequence: str) -> None:
    """Warn once that a private part without a public equivalent has changed."""
    text = "a self-test has failed on this release of %s, so %s: upgrade ztransport"
    # Filters and handlers are application code, whose errors must not stop the engine.
    with suppress(Exception):
        logging.getLogger("ztransport").warning(text, library, consequence)
