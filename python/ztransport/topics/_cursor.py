"""The position of one subscription."""

import math
from dataclasses import dataclass

import ztransport as zt
from ztransport._base.public import public


@public("ztransport.topics")
@dataclass(eq=False, slots=True)
class Subscription:
    """One subscriber's position in a partition."""

    offset: int
    """The offset of the first message that the subscriber has not acknowledged."""
    name: str | None = None
    """The name under which the offset is kept, so that the subscriber can resume."""
    is_closed: bool = False
    """Set this to unsubscribe. No message then waits for the name once the block has ended."""


@dataclass(eq=False, slots=True)
class Cursor(Subscription):
    """The subscription of one stream. Without a name it is a view, which retains nothing."""

    lost: int = 0  # The number of messages before the stream's start that were deleted unread.
    replayed: int = 0  # See `wire.REPLAY`.
    age: float = math.inf  # See `wire.AGE`.
    must_be_stored: bool = False  # Whether a crash would leave a harmful state of the name.
    stream: zt.Stream | None = None
