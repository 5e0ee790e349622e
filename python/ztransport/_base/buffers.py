"""Views buffers of any item type and shape as bytes, in the order of ``tobytes()``."""

from __future__ import annotations

import re
from collections import OrderedDict, deque
from collections.abc import Iterable
from typing import Any, Final

from ztransport._errors import LimitExceeded

MESSAGE_BYTES_CEILING: Final = 1 << 30
"""The largest message that any limit allows."""

_FIELD_NAMES: Final = re.compile(r":[^:]*:")

CONTAINERS: Final = frozenset({list, tuple, deque, set, frozenset, type({}.values())})
"""The types whose items need no copy. Hot paths test for them inline, and skip `listed`."""

_HOLDING_ITERATIONS: Final = {
    vars(kind)["__iter__"] for kind in (*CONTAINERS, type(OrderedDict().values()))
}
"""The ``__iter__`` methods that yield stored items. A subclass's own one may refill a buffer."""


def checked_view(buffer: Any, what: str = "messages must be") -> memoryview:
    """Return a view of a buffer of plain data. ``what`` is the start of any error message."""
    if isinstance(buffer, str):
        raise TypeError(f"{what} bytes, not text: encode it, as in text.encode()")
    try:
        view = memoryview(buffer)
    except TypeError:
        remedy = "serialize it, as in json.dumps(value).encode()"
        raise TypeError(f"{what} bytes, not {type(buffer).__name__}: {remedy}") from None
    except ValueError as error:  # NumPy's dates and times have no format in the buffer protocol.
        remedy = 'send a view of plain numbers, as in array.view("int64")'
        raise BufferError(
            f"this {type(buffer).__name__} is no buffer ({error}): {remedy}"
        ) from None
    if "O" in view.format and "O" in _FIELD_NAMES.sub("", view.format):
        raise TypeError(f"{what} bytes, not an array of Python objects: serialize its items")
    return view


def contiguous_view(buffer: Any, what: str = "messages must be") -> memoryview:
    """Return a flat view of bytes without copying. A buffer in Fortran order keeps its shape."""
    view = checked_view(buffer, what)
    if view.nbytes == 0:
        return memoryview(b"")
    if not view.contiguous:
        remedy = "copy it first, with numpy.ascontiguousarray(array) or view.tobytes()"
        raise BufferError(f"this {type(buffer).__name__} is not contiguous: {remedy}")
    return view.cast("B") if view.c_contiguous else view


def byte_buffer(buffer: Any, what: str = "messages must be") -> memoryview:
    """Return any buffer as unsigned bytes. Rust calls this for buffers of another item type."""
    view = contiguous_view(buffer, what)
    return view if view.c_contiguous else memoryview(_check_ceiling(view).tobytes())


def _check_ceiling(view: memoryview) -> memoryview:
    """Refuse a buffer that is about to be copied although no receiver could accept it."""
    if view.nbytes > MESSAGE_BYTES_CEILING:
        error = LimitExceeded(f"{view.nbytes} bytes exceed any message_bytes_max: use send_parts")
        error._limit = "message_bytes_max"
        raise error
    return view


def snapshot(payload: Any) -> bytes:
    """Return a payload as `bytes`, so that later changes to its buffer have no effect."""
    if type(payload) is bytes:
        return payload
    view = _check_ceiling(checked_view(payload))
    # Accept a non-contiguous buffer of unsigned bytes, as the Rust extension does.
    return (view if view.format == "B" else contiguous_view(payload)).tobytes()


def holds_its_items(payloads: object) -> bool:
    """Whether all items exist at once. Any other iterable may refill one buffer for each item."""
    kind = type(payloads)
    if kind in CONTAINERS:
        return True
    return getattr(kind, "__iter__", None) in _HOLDING_ITERATIONS or is_buffer(payloads)


def listed(payloads: Iterable[Any]) -> list[Any]:
    """Read all payloads into a list, each as it is when the iterable yields it.

    Reading lazily would run a generator across waits. It may hold a lock, raise halfway, or iterate
    over a dict that another task changes.
    """
    if holds_its_items(payloads):
        return list(payloads)
    return [each if type(each) is bytes else _copied(each) for each in payloads]


def _copied(payload: Any) -> Any:
    """Return a `snapshot`, or an invalid payload itself, which fails when it is sent."""
    try:
        return snapshot(payload)
    except (TypeError, BufferError, LimitExceeded):
        return payload


def is_buffer(value: Any) -> bool:
    """Whether an object supports the buffer protocol."""
    try:
        memoryview(value).release()
    except (TypeError, ValueError):
        return False
    return True
