"""What operators see of a membership: its log lines, and the counts behind its metrics."""

from __future__ import annotations

import logging
from collections import Counter
from contextlib import suppress
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from ztransport._cluster.views import MemberEvent, RotationProgress
    from ztransport._core.node import Node

EVENTS: Final = {
    "joined": (logging.INFO, "%s: member %s at %s has joined"),
    "suspected": (logging.INFO, "%s: member %s at %s is suspected: it has missed a probe"),
    "failed": (logging.WARNING, "%s: member %s at %s has failed"),
    "left": (logging.INFO, "%s: member %s at %s has left"),
}
"""The level and text for each kind of event that is logged and counted."""

WARNINGS: Final = {
    "name_omitted": (
        "%s cannot advertise the name %s of its new certificate, so other members may be unable to "
        "verify it: shorten its properties, which share 768 bytes with that name"
    ),
    "remote_seed": (
        "%s: its seed %s is not on loopback, but it advertises the loopback address %s, which "
        "other hosts cannot reach: listen on and advertise an address that they can dial"
    ),
    "other_node": (
        "%s: member %s advertises %s, but node %s answers there, and gets the calls to that "
        "address: correct the member's advertise, and restart it"
    ),
    "unreachable": (
        "%s: member %s answers only over a connection that is already open, and calls to its "
        "advertised address %s fail: %s; correct its advertise and restart it, or let TCP and UDP "
        "reach that address"
    ),
    "udp_lost": (
        "%s: member %s at %s answers only over TCP, so a blocked event loop can get either member "
        "declared failed: let UDP pass both ways between that address and this member's, %s, "
        'correct the latter if it is wrong, or set transport="tcp" to accept this'
    ),
}
"""The text for each kind of warning that the engine reports."""

MISMATCH: Final = (
    "%s: the key rotation to epoch %d is blocked, and the old key stays: the new key differs from "
    "that of %s; call rotate_key with the right key on each member that has a wrong one"
)
EPOCHS: Final = 256
"""Epochs are counted modulo this."""

FINISHED: Final = "%s: the key rotation to epoch %d has finished, and the old key is discarded"
PROVISIONAL: Final = (
    "%s: the key rotation to epoch %d counts as finished, because no seed has admitted this "
    "member; it resumes if one has only the old key"
)


class Report:
    """Logs and counts the changes of other members, and this member's key rotations."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self.events: Counter[str] = Counter()
        """The number of events of each kind in `EVENTS`."""
        self.rotations = 0
        """The number of key rotations that have finished on this member."""
        self.pending_epoch: int | None = None
        """The epoch of the rotation that has begun here and not finished."""
        self._finished_epoch: int | None = None
        self._mismatched: set[str] = set()

    def log(self, level: int, text: str, *arguments: object) -> None:
        """Log a line that starts with the node's id. Only repeats are rate-limited."""
        parts = text, self._node.node_id, *arguments
        if (log := self._node._log) is not None:
            with suppress(Exception):  # Log handlers are application code, and may raise.
                log.membership(level, parts)

    def warn(self, kind: str, values: list[str], own_address: str) -> None:
        """Log one of `WARNINGS`. The engine limits their rate."""
        own = [own_address] if kind == "udp_lost" else []
        self.log(logging.WARNING, WARNINGS[kind], *values, *own)

    def event(self, event: MemberEvent) -> None:
        """Report a change of another member. An observer's is only logged, and is no warning."""
        if event.kind not in EVENTS:
            return
        level, text = EVENTS[event.kind]
        if event.member._is_observer:
            level = logging.INFO
        else:
            self.events[event.kind] += 1
        self.log(level, text, event.member.name, event.member.address)

    def epochs_shifted(self, shift: int, epoch: int) -> None:
        """Report that the keys were renumbered by ``shift``, so that the newest has ``epoch``."""
        if self.pending_epoch is not None:
            self.pending_epoch = (self.pending_epoch + shift) % EPOCHS
        if self._finished_epoch is not None:
            self._finished_epoch = (self._finished_epoch + shift) % EPOCHS
        self.log(logging.INFO, "%s has adopted the cluster's key_epoch, which is %d", epoch)

    def rotation_began(self, epoch: int) -> None:
        """Report that this member was given a key for ``epoch``, perhaps as a correction."""
        self.pending_epoch = epoch
        self._mismatched.clear()
        self.log(logging.INFO, "%s: a key rotation to epoch %d has begun", epoch)

    def rotation_changed(
        self, progress: RotationProgress, mismatched: list[str], *, has_joined: bool
    ) -> None:
        """Report that a rotation has ended or resumed, or further members that have another key."""
        epoch = progress.epoch
        if progress.is_running and self.pending_epoch is None:
            self.pending_epoch = epoch
            self.log(logging.INFO, "%s: the key rotation to epoch %d has resumed", epoch)
        if epoch != self.pending_epoch:
            return
        if not progress.is_running:
            self.pending_epoch = None
            self.rotations += epoch != self._finished_epoch
            self._finished_epoch = epoch
            self.log(logging.INFO, FINISHED if has_joined else PROVISIONAL, epoch)
        elif not self._mismatched.issuperset(mismatched):
            self.log(logging.WARNING, MISMATCH, epoch, ", ".join(sorted(mismatched)))
        self._mismatched = set(mismatched)
