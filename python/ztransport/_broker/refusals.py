"""The texts by which clients and servers recognise each other's errors.

An error crosses a connection only as a class and a text. Nodes of other releases match these, so
they must not change. Add no further one: a program's own errors may have any wording.
"""

from __future__ import annotations

from typing import Final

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
