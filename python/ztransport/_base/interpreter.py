"""Admits one interpreter in each process, which may be a subinterpreter, as under mod_wsgi.

The check is here, and not in the extension's initialization, which Python may skip in a further
interpreter. A subinterpreter cannot end before its threads, so this module also finds ours.
"""

from __future__ import annotations

import _thread
import importlib
import os
import threading
import time
import weakref
from typing import Final

from ztransport._base.exit import after_exit_handlers
from ztransport._ztransport import claim_interpreter

SECOND_INTERPRETER: Final = (
    "ztransport works in only one interpreter of a process, and another has already imported it: "
    "under Apache's mod_wsgi, give each application its own WSGIDaemonProcess and "
    "WSGIProcessGroup, and also set WSGIApplicationGroup %{GLOBAL}. With only the last setting, "
    "one application may run with another's configuration"
)

THREAD_NAMES: Final = ("ztransport", "ztransport-log", "ztransport-handler", "ztransport-resolver")

BARE_THREADS_SECONDS: Final = 1.0
"""The longest wait for threads that are still starting another."""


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


class _Token:
    """The argument of a bare thread, which frees it only after its last Python code."""


_tokens: Final[set[weakref.ref[_Token]]] = set()


def bare_thread_token() -> object:
    """Return the argument for a thread of `_thread`, which `threading` does not list."""
    token = _Token()
    _tokens.add(weakref.ref(token, _tokens.discard))
    return token


def _wait_for_bare_threads() -> None:
    if not _tokens:
        return  # Every program's exit comes here, perhaps with a mock in place of the clock.
    ends_at = time.monotonic() + BARE_THREADS_SECONDS
    while _tokens and time.monotonic() < ends_at:
        time.sleep(0.001)


# Python 3.11.2, for one, crashes if a thread first runs while the interpreter is finalizing.
after_exit_handlers(_wait_for_bare_threads)
os.register_at_fork(after_in_child=_tokens.clear)


def own_threads() -> list[threading.Thread]:
    """Wait for the bare threads to end, and return the library's other threads."""
    _wait_for_bare_threads()
    others = (
        thread for thread in threading.enumerate() if thread is not threading.current_thread()
    )
    return [thread for thread in others if thread.name in THREAD_NAMES and thread.is_alive()]


def join_own_threads() -> None:
    """Wait for the handlers that outlast their drain: a subinterpreter cannot end before."""
    for thread in own_threads():
        thread.join()
