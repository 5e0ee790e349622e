"""Identifies the threads, or greenlets, that read subscriptions."""

from __future__ import annotations

import threading
from weakref import ref


class ThreadToken:
    """An object that only a thread's local storage keeps alive, so that it dies with the thread."""

    __slots__ = ("__weakref__", "is_main")

    def __init__(self) -> None:
        self.is_main = threading.get_ident() == threading.main_thread().ident


class Callers:
    """Identifies threads by weak references to tokens, which also show when a thread has ended."""

    def __init__(self) -> None:
        self._local = threading.local()

    def current(self) -> ref[ThreadToken]:
        """Return the identity of the calling thread."""
        if (token := getattr(self._local, "token", None)) is None:
            token = self._local.token = ThreadToken()
        return ref(token)

    def end_current(self) -> None:
        """Count the calling thread as ended, because its process is exiting."""
        self._local.token = None


def has_ended(caller: ref[ThreadToken]) -> bool:
    """Whether a thread has ended. The main thread keeps its token while the interpreter exits."""
    token = caller()
    return token is None or (token.is_main and not threading.main_thread().is_alive())
