"""The subjects and formats of lanes. See docs/internals/wire-formats.md."""

from __future__ import annotations

from struct import Struct
from typing import Final

OPEN: Final = "zt/lane"
"""The request that opens the lane of a `NUMBER`. Its reply is a `LAYOUT`, or empty: no lanes."""

RETRY: Final = "retry"
"""A metadata key of `OPEN`, with the subject of a lane that may be in an outage. The gateway then
refuses the opening as it would the next message, which saves sending that message's payload.
"""

STOPPING: Final = "zt/stopping"
"""A broker's request to a gateway, which replies once it has nothing queued for that broker."""

PROBE: Final = "zt/probe"
"""A group's request with a `NUMBER`, which a gateway returns once that broker has responded. An
empty reply or `NoHandler` shows only that the gateway itself responds.
"""

NO_BROKER: Final = b"\0"
"""The reply to a `PROBE` if the broker does not respond. An error would count as a fault."""

PROBE_SECONDS: Final = 0.5
"""How long a gateway waits for the broker's response to a `PROBE`."""

NUMBER: Final = Struct("<I")
"""A partition's number, or the CRC-32 of a key."""

LAYOUT: Final = Struct("<II")
"""The numbers of partitions and of brokers."""

PLAIN: Final = "publish"
"""The subject for which a lane stands, and which errors and traces show."""

PREFIX: Final = "zt/publish/"
"""Begins the subject of each lane. The engine orders large requests on these and `PLAIN`: see
``is_ordered`` in rust/proto/src/subjects.rs.
"""


def subject(partitions: int, brokers: int, number: int) -> str:
    """Return the subject for a `NUMBER`. A gateway with another layout has no handler for it."""
    return f"{PREFIX}{partitions}/{brokers}/{number % partitions % brokers}"
