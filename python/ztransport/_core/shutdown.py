"""Drains a node, and logs the one-way messages that remain unconfirmed, unhandled or unread."""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Iterator

    from ztransport._core.node import Node
    from ztransport._log import Log
    from ztransport._ztransport import Message, StreamCore
    from ztransport.statistics import NodeStatistics

UNCONFIRMED: Final = (
    "may be lost: no peer confirmed them before its connection or drain_timeout ended"
)
UNFINISHED: Final = (
    "are unfinished: their handlers were cancelled, or need longer than drain_timeout"
)
UNREAD: Final = "are unread in subscriptions as the node closes: read them before that"


async def drain(node: Node, timeout: float, *, shield: bool) -> bool:
    """Begin the drain, and return whether it has ended within ``timeout`` seconds."""
    node._drain()
    waiter = node._drained()
    return waiter is None or await node._driver.wait_bounded(waiter, timeout, shield=shield)


@contextmanager
def excluding_caller(node: Node, call: Message | StreamCore | None) -> Iterator[None]:
    """Leave the handler of ``call`` out of the drain, and do not cancel it.

    Otherwise a handler that drains its own node would wait for itself.
    """
    if call is None:
        yield
        return
    node._excuse(call, True)
    try:
        yield
    finally:
        node._excuse(call, False)


class Leftovers:
    """Logs the one-way messages that remain after a drain or close, without repeating a count."""

    def __init__(self, log: Log, node_id: str) -> None:
        self._log = log
        self._node_id = node_id
        self._logged: dict[str, int] = {}

    def report(self, counted: NodeStatistics, unread: int = 0) -> None:
        """Log how many messages are unconfirmed, unfinished or unread, unless 0 or unchanged."""
        counts = {UNCONFIRMED: counted.unconfirmed, UNFINISHED: counted.unfinished, UNREAD: unread}
        for state, count in counts.items():
            if count not in {0, self._logged.get(state)}:
                self._log.left_over(self._node_id, count, state)
        self._logged = counts
