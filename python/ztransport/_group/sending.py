"""One-way messages through a group.

A sender first yields if that is due, and then sends without waiting. A refusal therefore always
means that the peer has no credit, never that the task's time slice is over.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Final

from ztransport._core.sending import pause_if_due
from ztransport._errors import ConfigurationError, DeadlineExceeded, Error, WouldBlock
from ztransport._group import verdicts
from ztransport._group.calls import report_cancellation
from ztransport._ztransport import PeerHandle

if TYPE_CHECKING:
    from ztransport._base.types import Metadata, Payload
    from ztransport._group.calls import Call
    from ztransport._group.replica import Replica
    from ztransport._ztransport import Tally

CREDIT_WAIT_SECONDS: Final = 0.1
"""How long a one-way message without a routing key waits for flow-control credit at one peer before
it tries the others again.
"""


async def send_to_one(
    call: Call, replica: Replica | None, payload: Payload, metadata: Metadata | None
) -> None:
    """Send to the peer of the call's key, or else to any healthy peer that has credit.

    ``replica`` is the balancer's first choice, if it has made one.
    """
    while True:
        if call.key is None:
            await pause_if_due(call.pool.node.engine)
        if replica is None or not replica.is_connected:
            replica = await call.next_replica()
        try:
            if call.key is not None:
                await _send(call, replica, payload, metadata, call.seconds_left())
            elif not _send_to_any(call, replica, payload, metadata):
                await _send(
                    call, replica, payload, metadata, min(call.seconds_left(), CREDIT_WAIT_SECONDS)
                )
        except Error as error:
            if not _tries_again(call, replica, error):
                call.final(error)
                raise
        else:
            return
        replica = None


def _tries_again(call: Call, replica: Replica, error: Error) -> bool:
    if isinstance(error, DeadlineExceeded):
        # A keyed message has waited its whole timeout, even if uvloop's timer was early.
        return call.key is None and call.seconds_left() > 0
    return call.retries(replica, error)


async def send_to_rest(call: Call, tally: Tally, unsent: list[int] | None) -> None:
    """Complete a ``send_all`` at the replicas that could not take the message at once.

    ``unsent`` has their positions in the tally, or is `None` if no replica was connected. This
    waits at all of them concurrently, so that a stalled replica delays no other.
    """
    if unsent is None:
        with call:
            await call.wait_for_connection()
        if (unsent := tally.send_all()) is None:
            raise call.final(call.pool.closed_error())
    positions = iter(unsent)
    caller_errors: list[Exception] = []

    async def send_unsent() -> None:
        try:
            for position in positions:
                await _send_at(call, tally, position)
        except Exception as error:  # An invalid argument, which must not become an exception group.
            caller_errors.append(error)

    # A replica that is down fails without waiting, and so needs no task.
    replicas = [tally.slot(position)[0] for position in unsent]
    if (waits := sum(each.is_connected or each.is_pending for each in replicas)) > 1:
        await call.pool.node._driver.run_copies(send_unsent, waits)
    else:
        await send_unsent()
    if caller_errors:
        raise caller_errors.pop()


async def _send_at(call: Call, tally: Tally, position: int) -> None:
    """Send the message of a ``send_all`` to one replica, and put the outcome into the tally.

    If the replica's connection is being replaced, it waits for the new one, so that a running
    replica misses no broadcast.
    """
    pool, (replica, _) = call.pool, tally.slot(position)
    while True:
        while replica.is_pending and await pool.wait(replica.dialled, call.seconds_left()):
            pass
        if not replica.is_connected or replica.peer is None:
            return tally.put(position, call.final(pool.unreachable(replica)))
        if not tally.claim(position, replica.peer):
            return None
        try:
            await _send(call, replica, tally.payload, tally.metadata, call.seconds_left())
        except ConfigurationError:
            raise
        except Error as error:
            if not error.retry_safe or not replica.is_pending:
                return tally.put(position, error.with_traceback(None))
        else:
            return tally.put(position, None)


def _send_to_any(call: Call, first: Replica, payload: Payload, metadata: Metadata | None) -> bool:
    """Send to ``first`` or, if it has no credit, to another peer; return whether one took it.

    Errors are ignored here. The caller then waits at ``first``, which reports them.
    """
    try:
        _send_nowait(call, first, payload, metadata)
    except WouldBlock:
        for replica in tuple(call.pool.balancer.healthy):
            with suppress(Error):
                _send_nowait(call, replica, payload, metadata)
                return True
        return False
    except Error:
        return False
    return True


def _send_nowait(call: Call, replica: Replica, payload: Payload, metadata: Metadata | None) -> None:
    # Tracing replaces `Peer.send_nowait`, and the group's call has its span already.
    PeerHandle.send_nowait(call.pool.usable(replica), call.subject, payload, metadata)
    verdicts.queued(call.pool, replica)


async def _send(
    call: Call, replica: Replica, payload: Payload, metadata: Metadata | None, seconds: float
) -> None:
    """Wait for credit at one replica. Only with a key does a timeout count against the replica."""
    pool = call.pool
    peer, began = pool.usable(replica), pool.now()
    replica.running += 1
    try:
        await peer.send(call.subject, payload, metadata=metadata, timeout=seconds)
    except Error as error:
        if not isinstance(error, DeadlineExceeded) or call.key is not None:
            verdicts.report(pool, replica, error)
        raise
    except BaseException as cause:
        # A busy sender is also cancelled where it only yields, which is no fault of the peer.
        if call.key is not None and pool.now() - began >= CREDIT_WAIT_SECONDS:
            report_cancellation(pool, replica, cause)
        raise
    finally:
        replica.running -= 1
    verdicts.queued(pool, replica)
