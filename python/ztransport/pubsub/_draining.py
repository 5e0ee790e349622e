"""Ends a subscriber when its node drains, by the rule for the readers of `Node.subscribe`."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager

from ztransport.pubsub._merge import Merge
from ztransport.pubsub._source import node_of


@contextmanager
def ending_in_drain(
    merge: Merge, owner: object, has_unacknowledged: Callable[[], bool]
) -> Iterator[None]:
    """Let a drain stop the deliveries, wait for the subscriber's work, and then close it.

    The subscriber works while a message is unacknowledged, and until it asks for the next one. It
    can make calls in that time. ``owner`` is the task or thread that has entered the block. If that
    one awaits the drain, it will not ask.
    """

    def is_working(excused: list[object]) -> bool:
        if merge.is_closed:
            return False
        merge.stop_deliveries()
        is_busy = merge.is_unsubscribing or (merge.is_program_busy and owner not in excused)
        if has_unacknowledged() or is_busy or merge.resend_acknowledgements():
            return True
        merge.is_drained = True
        merge.close()
        return False

    node = node_of(merge.source.server)
    if node is None or node._is_draining:
        yield
        return
    subscriptions = node._shutdown.readers.broker_subscriptions
    subscriptions.add(is_working)
    try:
        yield
    finally:
        subscriptions.remove(is_working)
