"""One subscriber's position in a partition."""

from __future__ import annotations

from dataclasses import dataclass, field

from ztransport._broker.wire import Block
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
    """Set this if the subscriber leaves on purpose. Its offset is then not kept for it to resume.
    """

    _block: Block | None = field(default=None, init=False, repr=False)
    _connection: object = field(default=None, init=False, repr=False)

    _has_resumed: bool = field(default=False, init=False, repr=False)
    """Whether its reader began at a place, and so has skipped nothing."""

    _raised_at: int | None = field(default=None, init=False, repr=False)
    """The offset at which its reader has raised an error for a gap."""

    _sent_until: int = field(default=0, init=False, repr=False)
    """The offset up to which a stopping broker has sent it messages."""

    _is_interrupted: bool = field(default=False, init=False, repr=False)
    """Whether the gateway has ended the stream, so that the subscriber is probably alive."""

    _replaced_at: float = field(default=-1, init=False, repr=False)
    """The offset up to which another subscription has taken over from this one."""

    @property
    def _is_replaced(self) -> bool:
        """Whether the subscriber seems to have moved to another stream.

        A dead stream goes unnoticed for a while. One that goes on acknowledging is alive after all.
        """
        return self.offset <= self._replaced_at
