"""A request with a quorum waits until enough nodes are connected to take it."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from ztransport._errors import ConnectFailed, Error, QuorumMissed
from ztransport._group.pool import last_chance
from ztransport._group.replica import described

if TYPE_CHECKING:
    from ztransport._group.calls import Call
    from ztransport._group.pool import Pool
    from ztransport._group.replica import Replica
    from ztransport._ztransport import Router, Tally

REASONS_MAX: Final = 5
"""The maximum number of replicas' errors that the text of a `QuorumMissed` quotes."""


async def wait_for_nodes(call: Call, router: Router, quorum: int) -> None:
    """Wait until ``quorum`` different nodes are connected, or raise a retry-safe error."""
    pool = call.pool

    def is_over() -> bool:
        # Only the addresses that have no connection can add to the nodes of a fixed list.
        absent = sum(not each.is_usable for each in pool.replicas.values())
        is_hopeless = pool.is_fixed and not router.has_nodes(max(quorum - absent, 0))
        return router.has_nodes(quorum) or is_hopeless or pool.is_closing

    await pool.wait_until(is_over, last_chance(pool.now(), call.deadline))
    if pool.is_closing:
        raise call.final(pool.closed_error())
    if not router.has_nodes(quorum):
        raise call.final(_too_few(pool, quorum))


async def wait_for_substitutes(call: Call, tally: Tally) -> list[Replica]:
    """Wait for replicas that can still complete a missed quorum; return none if that fails.

    A connection may end just as a request is sent, so that it reaches fewer nodes than its quorum.
    A request that enough nodes have received gets no substitutes.
    """
    assert tally.quorum is not None
    pool, results, missing = call.pool, tally.results(), tally.quorum - tally.replies
    called, unsent = _names_by_outcome(tally)
    if len(results) - len(unsent) >= tally.quorum:
        return []

    def others() -> list[Replica]:
        return [each for name, each in pool.replicas.items() if name not in called]

    def usable() -> list[Replica]:
        return [each for each in others() if each.is_usable]

    def is_over() -> bool:
        return len(usable()) >= missing or (pool.is_fixed and len(others()) < missing)

    await pool.wait_until(is_over, last_chance(pool.now(), call.deadline))
    return usable() if len(usable()) >= missing and call.seconds_left() > 0 else []


def _names_by_outcome(tally: Tally) -> tuple[set[str], set[str]]:
    """Return the replicas that a request has reached, and those that had no connection for it."""
    results, slots = tally.results(), map(tally.slot, range(tally.size))
    peers = {replica.name: peer for replica, peer in slots}
    unsent = set()
    for name, result in results.items():
        has_ended = (peer := peers[name]) is None or not peer._takes_calls
        if isinstance(result, Error) and result.retry_safe and has_ended:
            unsent.add(name)
    return peers.keys() - unsent, unsent


def missed(tally: Tally) -> QuorumMissed:
    """Return the error of a request that was sent, and has too few replies."""
    results = tally.results()
    reasons = _reasons(results)
    if tally.quorum is not None and len(results) < tally.quorum:
        reasons.append(f"the group has too few different nodes: {len(results)}")
    text = f"{tally.replies} of the {tally.quorum} nodes of the quorum have replied"
    error = QuorumMissed(f"{text}: {'; '.join(reasons)}")
    error.results = results
    return error


def _too_few(pool: Pool, quorum: int) -> QuorumMissed:
    absent: dict[str, bytes | Error] = {
        name: each.unreachable() for name, each in pool.replicas.items() if not each.is_usable
    }
    reasons = _reasons(absent) or ["the group has too few different nodes"]
    text = f"nothing was sent, because some of the {quorum} nodes of the quorum are not connected"
    error = QuorumMissed(f"{text}: {'; '.join(reasons)}", "not_started")
    for name in pool.replicas:
        unsent = ConnectFailed("the request was not sent, because too few nodes are connected")
        error.results[name] = absent.get(name, unsent)
    return error


def _reasons(results: dict[str, bytes | Error]) -> list[str]:
    errors = [(name, each) for name, each in results.items() if isinstance(each, Error)]
    return [f"{name}: {described(error)}" for name, error in errors[:REASONS_MAX]]
