"""Decides which calls are their upstream's load, and which are balanced by it."""

from __future__ import annotations

from operator import attrgetter
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from collections.abc import Sequence

    from ztransport._group.balancer import Endpoint, Item
    from ztransport.edge.calls import Call

METHODS_MAX: Final = 4_096
"""Limit of the methods whose kind or turn is remembered. A further one replaces the oldest."""

FAILURES_MAX: Final = 1_024
"""Limit of the failures that are remembered. A further one replaces the oldest."""

NEWLY_FAILED_MAX: Final = 4
"""Limit of the failing callers that count against an upstream, so that it soon recovers."""


class StreamLoad:
    """Adds to `Endpoint.running` the streams that wait for the reply of a unary method.

    On the wire, a slow unary call looks like an idle watch, which must not keep calls away from its
    upstream. So a method counts as unary while its last successful call had one message each way.
    """

    def __init__(self) -> None:
        self._unary: dict[str, None] = {}
        self._waiting: dict[str, dict[Call, Endpoint | None]] = {}
        """By method, the calls that have had no reply, and their upstreams once they are chosen."""
        self._failed: dict[tuple[str, object, object], None] = {}
        """Each method, name of an upstream and caller whose last call has failed."""
        self._newly_failed: dict[tuple[str, object], int] = {}
        """By method and upstream, how many callers have begun to fail, less the others' successes.

        If each caller had to find that out, a broken upstream would get all occasional callers.
        """
        self._turns: dict[str, str] = {}
        """By method, the name of the upstream that has had the last turn."""

    def may_divert(self, call: Call, least_busy: Endpoint) -> bool:
        """Whether a call may go to the least busy upstream out of turn.

        Streams add no load, and neither do calls that fail at once, so one upstream would get all.
        """
        is_unary = call.stream is None or call.method in self._unary
        if not (is_unary and self._failed):
            return is_unary
        is_broken = self._newly_failed.get((call.method, least_busy.name), 0) > 1
        return not is_broken and (call.method, least_busy.name, _caller(call)) not in self._failed

    def next_in_turn(self, method: str, healthy: Sequence[Item]) -> Item:
        """Return the next upstream in a method's own round robin.

        In a shared one, clients that alternate between methods would send each to one upstream.
        """
        chosen = healthy[0]
        if (last := self._turns.pop(method, None)) is not None:
            later = [each for each in healthy if each.name > last]
            chosen = min(later or healthy, key=attrgetter("name"))
        self._turns[method] = chosen.name
        _trim(self._turns, METHODS_MAX)
        return chosen

    def failed(self, call: Call) -> None:
        """Record that a call has failed at its upstream."""
        place = call.method, call.details["upstream"]
        if (own := (*place, _caller(call))) not in self._failed:
            self._failed[own] = None
            self._newly_failed[place] = min(self._newly_failed.get(place, 0) + 1, NEWLY_FAILED_MAX)
            _trim(self._failed, FAILURES_MAX)
            _trim(self._newly_failed, FAILURES_MAX)

    def succeeded(self, call: Call) -> None:
        """Record that a call has succeeded at its upstream."""
        if self._failed:
            place = call.method, call.details["upstream"]
            count = self._newly_failed.pop(place, 0)
            # A caller's recovery ends the count, or one caller could raise it again and again.
            if (own := (*place, _caller(call))) in self._failed:
                del self._failed[own]
            elif count > 1:
                self._newly_failed[place] = count - 1

    def add(self, call: Call) -> None:
        """Track a call until `remove`."""
        self._waiting.setdefault(call.method, {})[call] = None

    def assign(self, call: Call, upstream: Endpoint) -> None:
        """Move a call to the upstream of its next attempt, if it is tracked."""
        if (calls := self._waiting.get(call.method)) and call in calls:
            former, calls[call] = calls[call], upstream
            if call.method in self._unary:
                upstream.running += 1
                if former is not None:
                    former.running -= 1

    def remove(self, call: Call) -> None:
        """Stop tracking a call that has had a reply or has ended. Repeating it has no effect."""
        if calls := self._waiting.get(call.method):
            if (upstream := calls.pop(call, None)) is not None and call.method in self._unary:
                upstream.running -= 1
            if not calls:
                del self._waiting[call.method]

    def classify(self, method: str, *, is_unary: bool) -> None:
        """Record the kind of a successful call. It also applies to the calls that already wait."""
        if is_unary == (method in self._unary):
            return
        for upstream in self._waiting.get(method, {}).values():
            if upstream is not None:
                upstream.running += 1 if is_unary else -1
        if is_unary:
            self._unary[method] = None
        else:
            del self._unary[method]
        if len(self._unary) > METHODS_MAX:
            self.classify(next(iter(self._unary)), is_unary=False)


def _caller(call: Call) -> object:
    """Identify a caller by its name, and an anonymous one by its connection."""
    return call.caller.name or id(call.peer)


def _trim(remembered: dict[Any, Any], count_max: int) -> None:
    if len(remembered) > count_max:
        del remembered[next(iter(remembered))]
