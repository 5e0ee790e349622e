"""The counters of a group's peers."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

from ztransport._base.public import public


@public("ztransport")
@dataclass(frozen=True, slots=True)
class GroupPeerStatistics:
    """The state of one peer of a group, and its counters since it entered the group."""

    state: Literal["healthy", "ejected", "disconnected"]
    """The peer's state. An ejected peer is connected, but avoided after a timeout, repeated
    failures or a failed health check.
    """
    calls_in_flight: int
    """Requests that await this peer's reply, and one-way messages that wait for its flow-control
    credit.
    """
    calls: int
    """Attempts at requests, one-way messages and streams."""
    errors: int
    """Attempts that have failed, timeouts included. A `Rejected` counts as a reply."""
    timeouts: int
    """Attempts that have timed out, or whose duplicate at another peer was answered first."""
    retries: int
    """Attempts at this peer that were followed by a retry, or by a duplicate at another peer."""
    retries_denied: int
    """Attempts at this peer that were not retried because the group's retry budget was empty."""
    ejections: int
    """The number of times that the peer was taken out of service, including each time that it
    failed its first call afterwards.
    """
    last_error: str
    """The latest error of a call to this peer or of its connection, even if the peer has recovered
    since.
    """
