"""The counters of a group's peers."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal


@dataclass(frozen=True, slots=True)
class GroupPeerStatistics:
    """The state of one peer of a group, and its counters since it entered the group."""

    state: Literal["healthy", "ejected", "disconnected"]
    """An ejected peer is connected, but avoided after a timeout, failures or a health check."""
    calls_in_flight: int
    """Requests that await its reply, and messages that wait for its credit."""
    calls: int
    """Attempts at requests, one-way messages and streams."""
    errors: int
    """Attempts that have failed, timeouts included. A `Rejected` counts as a reply."""
    timeouts: int
    """Attempts that have timed out, or that a second attempt has overtaken."""
    retries: int
    """Attempts at this peer that were followed by a retry or a backup."""
    retries_denied: int
    """Attempts at this peer that were not retried because the group's retry budget was empty."""
    ejections: int
    """The number of times that the peer was ejected, including each failed trial."""
    last_error: str
    """The latest error of a call or of its connection, even if it has recovered since."""
