"""Compares a group's paths to one broker. These rules do no I/O, and take the time as an argument.

Silence alone cannot tell a bad path from a paused broker or a slow handler. So a lane sends the
same probe to its broker through all gateways at once, and avoids those that fall behind. A paused
broker answers nowhere, and one with a slow handler everywhere, so neither moves the lane.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Final

from ztransport._broker.lane_wire import PROBE_SECONDS

if TYPE_CHECKING:
    from collections.abc import Collection

    from ztransport._group.replica import Replica

JITTER_SECONDS: Final = 0.003
"""A reply is late if it takes twice as long as expected, plus this allowance for scheduling."""

PATIENCE_SECONDS: Final = 1.0
"""How long a broker may take to respond through one gateway, which allows for a few
retransmissions. It is also the interval at which gateways are compared while no call is waiting.
"""

_SLOW_SECONDS: Final = 0.03
_LASTING_SECONDS: Final = 3.0
"""A path that falls behind is logged if its probe is this slow, or its lag this lasting. On a busy
machine, healthy paths often lose a comparison or two.
"""


class Paths:
    """What a lane's probes have shown."""

    def __init__(self) -> None:
        self.avoided: dict[Replica, float] = {}
        """The gateways that have refused the lane or fallen behind, and since when."""
        self.hanging: set[Replica] = set()
        """The gateways that pass probes, but let all calls time out. No probe can clear them.

        The broker's own handler may have been at fault, so they remain the last resort.
        """
        self._preferred: set[Replica] = set()
        """The connected gateways that were not hanging at the last comparison."""
        self._broken: set[Replica] = set()
        """The gateways whose last probe has not reached the broker."""
        self._slow: set[Replica] = set()
        """The gateways that have lost a comparison by more than scheduling explains."""
        self._reported: set[Replica] = set()
        """The gateways that `newly_worse` has returned, and that have not recovered since."""
        self.probed: dict[Replica, float] = {}
        """The start of each outstanding probe."""
        self.compared_at = -math.inf
        self._best_began = self._best_ended = -math.inf
        """The times of the probe that has won the latest comparison."""

    def compare(self, replicas: Collection[Replica], now: float) -> list[Replica]:
        """Begin a comparison of the connected gateways, and return those that need a probe."""
        self.hanging.intersection_update(replicas)
        if len(self.hanging) == len(replicas):  # Then it is the broker's handler that hangs.
            self.hanging.clear()
        self._preferred = set(replicas) - self.hanging
        excluded = self.excluded()
        replicas = [replica for replica in replicas if replica not in excluded]
        self.avoided = {replica: at for replica, at in self.avoided.items() if replica in replicas}
        self._broken.intersection_update(replicas)
        self._slow.intersection_update(self.avoided)
        self.probed = {
            replica: at for replica, at in self.probed.items() if now - at < PATIENCE_SECONDS
        }
        due = [replica for replica in replicas if replica not in self.probed]
        self.probed.update(dict.fromkeys(due, now))
        self.compared_at = now
        return due

    def excluded(self) -> set[Replica]:
        """Return the hanging gateways, unless no other reaches the broker."""
        are_needed = self._preferred and self._preferred <= self._broken
        return set() if are_needed else self.hanging

    def ended(self, replica: Replica, began: float, now: float, *, is_answered: bool) -> None:
        """Note the end of a probe."""
        if self.probed.get(replica) == began:
            del self.probed[replica]
        if began > self._best_began and now - began >= PROBE_SECONDS:
            # No path has answered in time, so their silence so far proves nothing.
            self.avoided = dict.fromkeys(self.avoided, now)
        elif not is_answered:
            self.avoided.setdefault(replica, now)
        if not is_answered:
            self._broken.add(replica)
            return
        self._broken.discard(replica)
        if began > self._best_began:
            self._best_began, self._best_ended = began, now
            self.avoided = dict.fromkeys(self.probed, now) | self.avoided
        if now - began <= 2 * (self._best_ended - self._best_began) + JITTER_SECONDS:
            self.avoided.pop(replica, None)
        elif now - began > _SLOW_SECONDS or now - self.avoided.get(replica, now) > _LASTING_SECONDS:
            self._slow.add(replica)

    def timed_out(self, replica: Replica) -> None:
        """Give the others a chance if a good path has lost a call: probes miss some faults."""
        if replica not in self.avoided and replica not in self.hanging:
            self.avoided.clear()

    def stalled(self, replica: Replica, *, passes_probes: bool) -> None:
        """Note that a call has timed out after `PATIENCE_SECONDS` without a reply to any."""
        if passes_probes:
            self.hanging.add(replica)
        elif replica not in self.hanging:  # This path is no better, and the others may work again.
            self.hanging.clear()

    def worse(self, replicas: Collection[Replica]) -> Collection[Replica]:
        """Return the gateways that the lane should avoid, because a better one is available.

        A gateway that the group has ejected may pass probes and still fail calls, so it is no
        better than a slow one. It is better than one that cannot reach this broker, because the
        ejection may be due to another broker.
        """
        if not (bad := self.excluded().union(self.avoided)):
            return ()
        good = [replica for replica in replicas if replica.is_connected and replica not in bad]
        if any(not replica.is_ejected for replica in good):
            return bad
        return self._broken.intersection(self.avoided) if good else ()

    def newly_worse(self, replicas: Collection[Replica]) -> dict[Replica, str]:
        """Return the `worse` gateways to log, with reasons: each only once until it recovers."""
        self._reported &= self.hanging.union(self.avoided)
        reasons = {replica: self._reason(replica) for replica in self.worse(replicas)}
        new = {
            replica: why
            for replica, why in reasons.items()
            if why and replica not in self._reported
        }
        self._reported.update(new)
        return new

    def _reason(self, replica: Replica) -> str | None:
        if replica in self.excluded():
            return "a publish handler is hanging, there or at the broker: only probes get replies"
        if replica in self.probed:
            return None
        if replica in self._broken:
            is_broker_up = self._best_ended >= self.avoided[replica]
            return "the broker is silent or unreachable on this path" if is_broker_up else None
        if replica in self._slow:
            return "this path is slow: the broker replies much sooner through another gateway"
        return None

    def seconds_behind(self, replica: Replica, active_at: float) -> float:
        """Return for how long the broker has answered elsewhere since a path was last active."""
        return self._best_ended - max(self.avoided.get(replica, math.inf), active_at)
