"""Admits one interpreter in each process, which may be a subinterpreter, as under mod_wsgi.

The check is here, and not in the extension's initialization, which Python may skip in a further
interpreter.
"""

from __future__ import annotations

import _thread
import importlib
from typing import Final

from ztransport._ztransport import claim_interpreter

SECOND_INTERPRETER: Final = (
    "ztransport works in only one interpreter of a process, and another has already imported it: "
    "under Apache's mod_wsgi, give each application its own WSGIDaemonProcess and "
    "WSGIProcessGroup, and also set WSGIApplicationGroup %{GLOBAL}. With only the last setting, "
    "one application may run with another's configuration"
)


def _is_main() -> bool:
    if (is_main := getattr(_thread, "_is_main_interpreter", None)) is not None:
        return bool(is_main())
    try:
        interpreters = importlib.import_module("_xxsubinterpreters")  # Python 3.11
    except ImportError:
        return True
    return bool(interpreters.get_current() == interpreters.get_main())


if claim_interpreter() is False:  # The manual is built with a stub, which returns None.
    raise ImportError(SECOND_INTERPRETER)

IS_SUBINTERPRETER: Final = not _is_main()
"""Python aborts the process if a subinterpreter ends before its threads, even daemon threads."""
