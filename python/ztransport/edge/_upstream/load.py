"""Decides which calls are their upstream's load."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from ztransport._group.balancer import Endpoint
    from ztransport.edge._calls import Call

METHODS_MAX: Final = 4_096
"""Limit of the methods whose kind is remembered. A further one replaces the oldest."""


class StreamLoad:
    """Adds to `Endpoint.running` the streams that wait for the reply of a unary method.

    On the wire, a slow unary call looks like an idle watch, which must not keep calls away from its
    upstream. So a method counts as unary while its last successful call had one message each way.
    """

    def __init__(self) -> None:
        self._unary: dict[str, None] = {}
        self._waiting: dict[str, dict[Call, Endpoint | None]] = {}
        """By method, the calls that have had no reply, and their upstreams once they are chosen."""

    def counts(self, call: Call) -> bool:
        """Whether a call adds load. Others must go round robin, or one upstream would get all."""
        return call.stream is None or call.method in self._unary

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
