"""Makes a drain end a subscriber's loop, and wait until its block has ended."""

from __future__ import annotations

from collections.abc import Callable

from ztransport.pubsub._merge import Merge
from ztransport.pubsub._source import node_of


def end_in_drain(
    merge: Merge,
    owner: object,
    has_unacknowledged: Callable[[], bool],
    while_stopped: Callable[[], object] = bool,
) -> None:
    """Let a drain end the iteration, and keep the node usable until the block has ended.

    ``owner`` is the task or thread that has entered the block. If it awaits the drain, the block
    cannot end. The drain then closes the subscription itself, once every message is acknowledged.
    The drain calls ``while_stopped`` each time that it checks the subscription.
    """

    def is_working(excused: list[object]) -> bool:
        if merge.is_closed and not merge.is_stopped:  # It has unsubscribed before the drain.
            return False
        merge.stop_deliveries()
        while_stopped()
        if owner not in excused:
            return True
        if merge.is_closed:
            return False
        if has_unacknowledged() or merge.is_unsubscribing or merge.resend_acknowledgements():
            return True
        merge.is_drained = True
        merge.close()
        return False

    node = node_of(merge.source.server)
    if node is not None and not node._is_draining:
        subscriptions = node._shutdown.readers.broker_subscriptions
        subscriptions.add(is_working)
        merge.at_exit.callback(subscriptions.remove, is_working)
