"""Reads the positions of subscribers."""

from ztransport._broker.wire import OFFSET_MAX, POSITION


def without_stamps(position):
    """Return a position as 0.17.0 has made it: with only offsets and epochs."""
    mark = position[: len(position) % POSITION.size]
    parts = POSITION.iter_unpack(position[len(mark) :])
    return mark + b"".join(POSITION.pack(stamped & OFFSET_MAX, epoch) for stamped, epoch in parts)
