"""The setting that turns off task reuse and all use of the event loops' internals."""

from __future__ import annotations

import os
from typing import Final

from ztransport._errors import ConfigurationError

VARIABLE: Final = "ZTRANSPORT_SAFE_MODE"
_VALUES: Final = {"": False, "0": False, "false": False, "1": True, "true": True}


def is_safe_mode() -> bool:
    """Read ``ZTRANSPORT_SAFE_MODE``. Raises `ConfigurationError` unless it is a boolean."""
    value = os.environ.get(VARIABLE, "")
    if value.lower() not in _VALUES:
        raise ConfigurationError(f"{VARIABLE} is {value!r}: set it to 1 or 0, or unset it")
    return _VALUES[value.lower()]
