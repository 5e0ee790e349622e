"""Chooses what a caller gets if its handler closes the stream while an exception propagates.

The stream is reset at once, before it is known whether the exception ends the handler. The handler
may still catch it, and then do the work after all, or raise an error that hides the first one.
"""

from __future__ import annotations

from ztransport._errors import Error, HandlerFailure
from ztransport._ztransport import sole_error


def reply_for(raised: Exception, *, is_exposed: bool) -> Exception:
    """Return the error to send: never `Error.retry_safe`, and with no text of a nested call."""
    error = sole_error(raised)
    if not isinstance(error, Error):
        return HandlerFailure(_described(raised)) if is_exposed else raised
    error = error._for_caller(is_exposed)
    reply = Error(error.text, "unknown" if error.retry_safe else error.retry)
    reply.fault_code = error.fault_code
    return reply


def _described(error: Exception) -> str:
    try:
        return repr(error)
    except Exception:  # A broken `__repr__` must not keep the stream open.
        return type(error).__name__
