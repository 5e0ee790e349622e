"""Reports to a subscriber's new stream that a broker has dropped its messages."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, TypeAlias

from ztransport._broker import wire
from ztransport._errors import error_reply

if TYPE_CHECKING:
    from ztransport.topics import Partition, Subscription

Acknowledge: TypeAlias = Callable[["Subscription", int], None]


class Gap:
    """The dropped messages before one stream. Create it before the stream subscribes.

    ``position`` is the offset that the stream asks for, if any.
    """

    def __init__(
        self,
        partition: Partition,
        name: str | None,
        metadata: Mapping[str, bytes],
        position: int | None,
    ) -> None:
        self._losses, self._key, self._position = (
            partition._losses,
            (partition._label, name),
            position,
        )
        words = metadata.get(wire.GAPS_KEY, b"").split()
        self._is_acknowledged = wire.GAPS_KEY in metadata
        self._is_unaware = position is None and wire.AGE_KEY not in metadata
        """Whether nothing but an error can show the gap to the subscriber."""
        self._raises = self._is_unaware or wire.RAISES in words
        self._is_declared = name in partition._declaration.names
        self.count = self._start = 0
        places = partition._places
        self._has_raised = any(place._raised_at == place.offset for place in places.of(name))
        """Whether the last start has raised, and got no message whose position it could store."""
        # In a rolling deploy, the old process has read on since the new one loaded its position.
        is_excused = self._has_raised or places.has_other_process(name, wire.block_of(metadata))
        if position is not None and (wire.RESUMES in words or not is_excused):
            self._losses.note(*self._key, max(position, partition._origin), is_known=False)

    def measure(self, subscription: Subscription) -> None:
        """Count the dropped messages. Raises `Rejected` if the stream cannot report them."""
        self._start = subscription.offset
        self.count = self._losses.count(
            *self._key, self._start, self._position, raises=self._raises
        )
        if not self.count:
            self._losses.forget(*self._key)
            subscription._raised_at = self._start if self._has_raised else None
        elif self._is_unaware or not self._is_acknowledged:
            self._note_reported(subscription)
        if self.count and self._is_unaware:
            label, name = self._key
            remedy = "raise --subscriber-hold" if self._is_declared else "declare it (--subscriber)"
            raise error_reply(
                wire.DROPPED,
                f"{self.count} messages of {label} were dropped while {name!r} was away: subscribe"
                f" again to continue, and {remedy} at the broker to keep them",
            )

    def until_reported(self, acknowledge: Acknowledge) -> Acknowledge:
        """Wrap a stream's callback, so that its first acknowledgement ends the loss.

        A client may open a stream long before its program reaches the gap, and end in between.
        """
        is_reported = False

        def report(subscription: Subscription, offset: int) -> None:
            nonlocal is_reported
            if not is_reported:
                is_reported = True
                self._note_reported(subscription)
            acknowledge(subscription, offset)

        return report if self.count and self._is_acknowledged else acknowledge

    def _note_reported(self, subscription: Subscription) -> None:
        self._losses.forget(*self._key)
        if self._raises:
            subscription._raised_at = self._start
