"""Escapes and bounds the text of every log record of the library.

Node ids, subjects, reasons and the messages of exceptions come from peers, who must not be able to
forge a line, control a terminal or fill a disk. A filter on each logger does this for all call
sites. It leaves harmless records as they are, and never changes an exception.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from traceback import TracebackException
from typing import Final

LOGGERS: Final = (
    "ztransport",
    "ztransport.audit",
    "ztransport.broker",
    "ztransport.connections",
    "ztransport.edge",
    "ztransport.gateway",
    "ztransport.members",
    "ztransport.pubsub",
)
"""Every logger of the library. A logger's filters do not apply to its children."""

MESSAGE_CHARACTERS_MAX: Final = 2_000
"""The limit for a record's message, and for that of each exception in its traceback."""

_CUT: Final = " [...] "


def install() -> None:
    """Add the filter to every logger of the library."""
    for name in LOGGERS:
        logging.getLogger(name).addFilter(_escape_record)


def _escape_record(record: logging.LogRecord) -> bool:
    # A record that cannot be formatted is for the handler to report: logging never raises.
    with suppress(Exception):
        message = record.getMessage()
        if (escaped := _escaped(message)) != message:
            record.msg, record.args = escaped, ()
    if record.exc_info and (error := record.exc_info[1]) is not None:
        # Formatters print `exc_text` if it is set. Error trackers still get `exc_info`.
        record.exc_text = _escaped_traceback(error) or record.exc_text
    return True


def _escaped(text: str) -> str:
    """Return ``text`` as one printable line of bounded length."""
    text = _bounded(text)
    if text.isprintable():
        return text
    return _bounded("".join(char if char.isprintable() else repr(char)[1:-1] for char in text))


def _bounded(text: str) -> str:
    """Cut out the middle of a long text: a message ends with its cause or remedy."""
    if len(text) <= MESSAGE_CHARACTERS_MAX:
        return text
    kept = (MESSAGE_CHARACTERS_MAX - len(_CUT)) // 2
    return f"{text[:kept]}{_CUT}{text[-kept:]}"


def _escaped_traceback(error: BaseException) -> str | None:
    """Return a traceback with the messages of all its exceptions escaped, if any needs that."""
    whole = TracebackException.from_exception(error, lookup_lines=False, compact=True)
    pending, is_changed = [whole], False
    while pending:
        current = pending.pop()
        pending += filter(
            None, (current.__cause__, current.__context__, *(current.exceptions or ()))
        )
        message = "".join(current.format_exception_only()).removesuffix("\n")  # includes the notes
        if (escaped := _escaped(message)) != message:
            is_changed = True
            vars(current)["format_exception_only"] = lambda line=escaped, **_: [f"{line}\n"]
    return "".join(whole.format()).removesuffix("\n") if is_changed else None
