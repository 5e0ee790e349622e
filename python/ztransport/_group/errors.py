"""Copies of errors, which a group keeps for later calls and attempts."""

from __future__ import annotations

import copy
from typing import TypeVar

from ztransport._errors import Error

Copied = TypeVar("Copied", bound=Error)


def detached(error: Copied) -> Copied:
    """Copy an error without its tracebacks, whose frames hold payloads and connections."""
    # Dask installs tblib, with which a copy keeps the traceback and the chained errors.
    copied = copy.copy(error)
    copied.__traceback__ = copied.__cause__ = copied.__context__ = None
    copied.__suppress_context__ = False  # Assigning a cause has set it.
    return copied
