"""The position of one subscription."""

from dataclasses import dataclass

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

    lost: int = 0
    """The messages before the stream's start that are gone, until the stream has confirmed that."""

    def advance(self, offset: int) -> None:
        self.offset = max(self.offset, offset)
        self.lost = 0

    def unsubscribe(self) -> None:
        self.is_closed = True
