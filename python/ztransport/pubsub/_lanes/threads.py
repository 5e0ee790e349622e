"""The first attempt of a blocking `publish`, which the calling thread makes by itself.

A visit to the background loop costs several times as much as the request. A thread has one call at
a time, so its messages keep their order without a ticket. Only the loop opens lanes, and retries.
"""

from __future__ import annotations

from time import monotonic
from typing import TYPE_CHECKING

from ztransport import Error, Peer
from ztransport._broker import lane_wire, refusals
from ztransport.pubsub._lanes.calls import UNTRACED_REQUEST
from ztransport.pubsub._routes import lane_number
from ztransport.pubsub._source import PAUSE_SECONDS_MIN, TEMPORARY

if TYPE_CHECKING:
    from ztransport._base.types import Payload


def attempt(
    peer: Peer, subject: str, payload: Payload, metadata: dict[str, bytes], timeout: float | None
) -> bytes | None:
    """Send a publish from the calling thread, and return the broker's reply.

    `None` means that the broker has not queued the message, and the background loop must send it.
    """
    began = monotonic()
    try:
        reply: bytes = peer._engine.wait_for(peer._request, subject, payload, timeout, metadata)
    except Error as error:
        # A retry needs two pauses of time. With less, it would time out, and the caller could not
        # know whether its message was queued.
        has_time = timeout is None or monotonic() - began + 2 * PAUSE_SECONDS_MIN <= timeout
        kind = refusals.kind(error)
        can_retry = kind is refusals.Kind.LANE_NOT_OPEN or (
            has_time and isinstance(error, TEMPORARY)
        )
        if can_retry and error.retry_safe:
            return None
        if kind is refusals.Kind.LANE_CLOSED:
            refusals.hide_lane(error)
        peer._name(error, lane_wire.PLAIN, timeout)
        raise
    return None if reply is NotImplemented else reply


def open_subject(peer: object, metadata: dict[str, bytes]) -> str | None:
    """Return the subject on which a thread can publish now, or `None` if only the loop can."""
    if type(peer) is not Peer or Peer.request is not UNTRACED_REQUEST:
        return None
    if (lanes := getattr(peer, "_lanes", None)) is None:
        return None
    if lanes.bypassed_on == peer._connection_id:
        return lane_wire.PLAIN
    subject: str | None = lanes.flowing_subject(lane_number(metadata))
    return subject
