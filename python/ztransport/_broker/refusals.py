"""The kinds of refusal that clients and servers act on, and their texts on the wire.

An error crosses a connection only as a class and a text. Nodes of other releases match these, so
they must not change. Add no further one: a program's own errors may have any wording.
Only `kind` reads a text.
"""

from __future__ import annotations

from enum import Enum, auto
from typing import TYPE_CHECKING, Final

from ztransport import Error, LimitExceeded, NoHandler, Overloaded, ShuttingDown

if TYPE_CHECKING:
    from ztransport import Stream

QUEUE_FULL: Final = "the queue is full: publish again later"
"""Begins the `Overloaded` with which a broker refuses a message."""

ENGINE_QUEUE_FULL: Final = "too much is queued for the peer: the limit pending_"
"""Begins the engine's `Overloaded` for a full queue of calls, at a client or a gateway.
rust/py/src/errors.rs writes it.
"""

TOO_MANY_STREAMS: Final = "streams_max"
"""Part of the engine's `LimitExceeded` for a connection that takes no further stream.
rust/proto/src/connection/stream.rs names the limit.
"""

BROKER_SILENT: Final = "the broker did not accept the stream in time"
"""The `Overloaded` with which a gateway refuses a stream whose broker does not respond. Unlike its
other `Overloaded` errors, it reports an outage, so subscribers retry it.
"""

GATEWAY_STOPPING: Final = "the gateway is stopping: use another"
"""The `ShuttingDown` with which a gateway ends its streams, on both sides."""

UNREACHABLE: Final = " is unreachable"
"""Ends a gateway's error about a broker. rust/engine/src/calls/waiting.rs writes one too."""

LANE_CLOSED: Final = ", so the lane is closed"
"""Follows `UNREACHABLE` if that broker is the lane's own, and not behind a further gateway."""

LANE_NOT_OPEN: Final = "zt/publish/"
"""Part of the `NoHandler` for a lane that is not open, which names the lane's subject. Besides
`GatewayLanes`, rust/engine/src/calls/forwarding.rs and rust/py/src/dispatch/turn.rs write one.
"""


class Kind(Enum):
    """What a refusal means beyond its class. Each member is named like its text's constant."""

    QUEUE_FULL = auto()
    ENGINE_QUEUE_FULL = auto()
    TOO_MANY_STREAMS = auto()
    BROKER_SILENT = auto()
    GATEWAY_STOPPING = auto()
    UNREACHABLE = auto()
    LANE_CLOSED = auto()
    LANE_NOT_OPEN = auto()


_CONTAINED: Final = (
    (Overloaded, QUEUE_FULL, Kind.QUEUE_FULL),
    (Overloaded, ENGINE_QUEUE_FULL, Kind.ENGINE_QUEUE_FULL),
    (LimitExceeded, TOO_MANY_STREAMS, Kind.TOO_MANY_STREAMS),
    (Overloaded, BROKER_SILENT, Kind.BROKER_SILENT),
    (ShuttingDown, GATEWAY_STOPPING, Kind.GATEWAY_STOPPING),
    (NoHandler, LANE_NOT_OPEN, Kind.LANE_NOT_OPEN),
)


def kind(error: Error) -> Kind | None:
    """Return the kind of a refusal, or `None` for any other error."""
    if error.text.endswith(LANE_CLOSED):
        return Kind.LANE_CLOSED
    if error.text.endswith(UNREACHABLE):
        return Kind.UNREACHABLE
    for cls, text, found in _CONTAINED:
        if isinstance(error, cls) and text in error.text:
            return found
    return None


def error_of(stream: Stream) -> Error | None:
    """Return the error that has ended a stream, even if messages are still unread."""
    try:
        stream._check_open()
    except Error as error:
        return error.with_traceback(None)
    return None


def hide_lane(error: Error) -> None:
    """Remove `LANE_CLOSED` from an error that a program gets, which knows nothing of lanes."""
    error.text = error.cause = error.text.removesuffix(LANE_CLOSED)
    error.args = (error.text,)
