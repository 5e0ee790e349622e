"""One subscriber's position in a partition."""

from __future__ import annotations

from dataclasses import dataclass

from ztransport._broker.wire import ReaderId
from ztransport._public import public


@public("ztransport.topics")
@dataclass(eq=False, slots=True)
class Subscription:
    """One subscriber's position in a partition."""

    offset: int
    """The offset of the first message that the subscriber has not acknowledged."""

    name: str | None = None
    """The subscriber's name, under which its offset is kept after it disconnects so that it can
    resume; `None` to keep nothing.
    """

    is_closed: bool = False
    """Set this if the subscriber unsubscribes. Its offset is then not kept for it to resume.
    """


@dataclass(eq=False, slots=True, repr=False)
class Cursor(Subscription):
    """A subscription with the state that the broker keeps, also while its subscriber is absent."""

    reader: ReaderId | None = None
    connection: object = None

    has_resumed: bool = False
    """Whether its reader began at a committed offset of its name, and so has skipped nothing."""

    raised_at: int | None = None
    """The offset at which its reader has raised an error for a gap."""

    sent_until: int = 0
    """The offset up to which a stopping broker has sent it messages."""

    is_interrupted: bool = False
    """Whether the gateway has ended the stream, so that the subscriber is probably alive."""

    replaced_at: float = -1
    """The offset up to which another subscription has taken over from this one."""

    @property
    def is_replaced(self) -> bool:
        """Whether the subscriber seems to have moved to another stream.

        A dead stream goes unnoticed for a while. One that goes on acknowledging is alive after all.
        """
        return self.offset <= self.replaced_at
