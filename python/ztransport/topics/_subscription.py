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
    """Whether the subscriber began at its own committed offset, and so has skipped nothing."""

    raised_at: int | None = None
    """The offset at which the subscriber has raised an error for a gap. While it still equals
    `offset`, further dropped messages raise no second error.
    """

    sent_until: int = 0
    """The offset up to which messages had been sent when the stream ended. A stopping broker counts
    the later ones as lost.
    """

    is_interrupted: bool = False
    """Whether a stopping gateway has ended the stream, so that the subscriber is probably alive and
    about to resume.
    """

    replaced_at: float = -1
    """The offset at which a newer stream of the same subscriber has taken over, or -1."""

    @property
    def is_replaced(self) -> bool:
        """Whether the subscriber seems to have moved to another stream, so that this one is dead.

        A dead stream goes unnoticed for a while. One that acknowledges beyond `replaced_at` is
        alive after all.
        """
        return self.offset <= self.replaced_at
