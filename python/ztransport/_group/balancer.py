"""Peer selection and outlier ejection. These rules do no I/O, and take the time as an argument.

An endpoint that times out, or fails several times in a row, is ejected. It returns in two steps,
like a half-open circuit breaker: it must answer a probe, which risks no call of the application,
and after its ejection period it must complete one real call, its trial. One that fails a health
check stays ejected until it passes one.
"""

from __future__ import annotations

import hashlib
import math
import random
from operator import attrgetter
from typing import TYPE_CHECKING, Any, Final, Generic, TypeVar
from zlib import crc32

from ztransport._ztransport import CallCounts, key_owner, key_score, next_endpoint, rotate

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterator

FAILURES_MAX: Final = 5
"""How many failures in a row are no coincidence. For example, they eject an endpoint."""

EJECTION_SECONDS_MIN: Final = 1.0
EJECTION_SECONDS_MAX: Final = 10.0
"""The range of the time for which a failing peer gets no calls (is ejected). It doubles whenever
the first call after an ejection fails too.
"""

HEALTHY_SHARE_MIN: Final = 1 / 3
"""The minimum share of the connected endpoints that ejection leaves in service."""

REMEMBERED_MAX: Final = 4_096
"""Limit of the round robins, and of an endpoint's records of failures. The oldest are dropped."""

_LOAD: Final = attrgetter("running")

_RANDOM: Final = random.SystemRandom()
"""Independent of `random.seed`, which would make all copies of a program start at the same peer."""


class Endpoint(CallCounts):
    """The balancer's state for one peer: its load, failures and ejection.

    The extension reads these attributes by name, which mypy cannot see (rust/py/src/group):
    ``name``, ``failures``, ``suspicion``, ``failing_callers``, ``is_connected``, ``is_on_trial``
    and ``multiplier``.
    """

    # Every call uses these, and a replica has more attributes than CPython stores inline.
    __slots__ = (
        "__dict__",
        "__weakref__",
        "failing_callers",
        "failures",
        "is_ejected",
        "multiplier",
        "name",
        "suspicion",
    )

    def __init__(self, name: str) -> None:
        self.name = name
        self.failures = 0
        """Failures since the last success. It is not 0 while the endpoint is ejected."""
        self.suspicion: dict[str, float] = {}
        """By subject, the evidence that the endpoint fails it for all callers."""
        self.failing_callers: dict[tuple[str, object], bool] = {}
        """The subjects and callers whose last call has failed, as a set in order of age."""
        self.is_connected = False
        self.is_ejected = False
        self.is_responsive = True
        """Whether the endpoint has replied to a probe since it was ejected."""
        self.is_unhealthy = False
        """Whether the peer has failed its latest gRPC health check."""
        self.is_on_trial = False
        self.trial_at = 0.0
        self.ejection_seconds = 0.0
        digest = hashlib.blake2b(name.encode(), digest_size=8).digest()
        self.multiplier = int.from_bytes(digest) | 1

    def fails(self, subject: str, caller: object) -> bool:
        """Whether to send such calls only in turn. An endpoint that fails at once looks idle."""
        return self.suspicion.get(subject, 0) > 1 or (subject, caller) in self.failing_callers

    def clear_suspicion(self) -> None:
        """Forget which subjects and callers have failed."""
        self.suspicion.clear()
        self.failing_callers.clear()


Item = TypeVar("Item", bound=Endpoint)


class Balancer(Generic[Item]):
    """Chooses among the connected endpoints. ``on_restored`` is called when an ejection ends."""

    def __init__(self, on_restored: Callable[[Item], object] = id) -> None:
        self._on_restored = on_restored
        # The extension's `Router` reads these two lists by name, and keeps them. So they are only
        # changed in place.
        self.healthy: list[Item] = []
        self.ejected: list[Item] = []
        self._turns: dict[str, str] = {}

    def connected(self, endpoint: Item) -> None:
        """Make a newly connected peer eligible for calls.

        If it was ejected for failures, it stays so, but its handshake shows that it responds, so it
        may get a trial call at once. Its place in the round robin is random, so that short-lived
        clients do not all start at the same peer.
        """
        endpoint.is_connected = endpoint.is_responsive = True
        endpoint.trial_at = -math.inf
        endpoint.clear_suspicion()  # A restarted peer must catch up on streams, which rarely end.
        endpoints = self.ejected if endpoint.is_ejected else self.healthy
        endpoints.insert(_RANDOM.randint(0, len(endpoints)), endpoint)

    @property
    def is_empty(self) -> bool:
        """Whether no peer is connected."""
        return not self.healthy and not self.ejected

    def disconnected(self, endpoint: Item) -> None:
        """Stop choosing a peer whose connection has ended."""
        if endpoint.is_connected:
            endpoint.is_connected = False
            (self.ejected if endpoint.is_ejected else self.healthy).remove(endpoint)

    def clear(self) -> None:
        """Stop choosing any peer."""
        for endpoint in (*self.healthy, *self.ejected):
            endpoint.is_connected = False
        self.healthy.clear()
        self.ejected.clear()
        self._on_restored = id  # It may refer to the owner, which a cycle would keep alive.

    def pick(
        self, now: float, key: bytes | None, tried: Collection[Item] = (), subject: str = ""
    ) -> Item | None:
        """Choose the least busy peer, or the one that ``key`` hashes to. Ties go round robin."""
        healthy = self.healthy
        if tried or self.ejected or not healthy:
            if not (found := self._candidates(now, key, tried)):
                return None
            best = _chosen(
                min(found, key=_LOAD) if key is None else key_owner(found, key_hash(key)), now
            )
            return best if tried or key is not None else self.unless_failing(best, subject)
        if key is not None:
            return key_owner(healthy, key_hash(key))
        best = next_endpoint(healthy)
        if best.suspicion or best.failing_callers:
            return self.unless_failing(best, subject)
        return best

    def unless_failing(
        self, best: Item, subject: str, caller: object = "", load: Callable[[Item], int] = _LOAD
    ) -> Item:
        """Return the least busy peer, ``best``, or another if it fails and this is not its turn."""
        if best.is_ejected or not best.fails(subject, caller):
            return best
        working = [each for each in self.healthy if not each.fails(subject, caller)]
        return min([self.next_in_turn(subject), *working], key=load)

    def next_in_turn(self, subject: str) -> Item:
        """Return the next healthy peer in a subject's own round robin.

        In a shared one, callers that alternate between subjects would send each to one peer.
        """
        chosen = self.healthy[0]
        if (last := self._turns.pop(subject, None)) is not None:
            later = [each for each in self.healthy if each.name > last]
            chosen = min(later or self.healthy, key=attrgetter("name"))
        self._turns[subject] = chosen.name
        trim(self._turns)
        return chosen

    def owner(self, now: float, hashed: int) -> Item | None:
        """Return the peer that `pick` would choose for a `key_hash`, without starting a trial."""
        candidates = self._candidates(now, hashed, ()) if self.ejected else self.healthy
        return key_owner(candidates, hashed) if candidates else None

    def fallbacks(
        self, now: Callable[[], float], key: bytes | None, tried: Collection[Item]
    ) -> Iterator[Item]:
        """Choose peers for the retries of one call, which adds each to ``tried``.

        Unlike repeated calls of `pick`, it ranks the peers once, so a call that fails everywhere
        costs no more than sorting them.
        """
        while candidates := self._candidates(now(), key, tried):
            ranked = sorted(candidates, key=_LOAD if key is None else _descending_score(key))
            for endpoint, was_ejected in [(each, each.is_ejected) for each in ranked]:
                if endpoint.is_connected and endpoint.is_ejected == was_ejected:
                    yield _chosen(endpoint, now())

    def _candidates(
        self, now: float, key: bytes | int | None, tried: Collection[Item]
    ) -> list[Item]:
        """Return the peers that are equally eligible for a call, in round-robin order."""
        if key is None:
            rotate(self.healthy)
        healthy = [each for each in self.healthy if each not in tried]
        ejected = [each for each in self.ejected if each not in tried]
        responsive = [each for each in ejected if each.is_responsive]
        due = [each for each in responsive if each.trial_at <= now and not each.is_unhealthy]
        preferred = (due or healthy) if key is None else due + healthy
        # An ejected peer that has not replied to a probe may be frozen, so it is used only if no
        # other peer is connected.
        return preferred or responsive or ([] if self.healthy else ejected)

    def succeeded(self, endpoint: Item) -> None:
        """Record that a peer has replied to a call.

        That ends an ejection only during a trial call. A late reply to a call from before the
        ejection does not.
        """
        if not endpoint.is_ejected:
            endpoint.failures = 0
        elif endpoint.is_on_trial:
            self._restore(endpoint)

    def failed(self, endpoint: Item, now: float, *, is_timeout: bool = False) -> bool:
        """Record a failure. Returns whether the endpoint was ejected, and so needs a probe."""
        endpoint.failures += 1
        if endpoint.is_on_trial:
            _begin_ejection(endpoint, now, 2 * endpoint.ejection_seconds)
            return True
        if endpoint.is_ejected or not endpoint.is_connected:
            return False
        return (is_timeout or endpoint.failures >= FAILURES_MAX) and self._eject(endpoint, now)

    def checked(self, endpoint: Item, *, is_healthy: bool, is_responsive: bool) -> None:
        """Note the result of a health check, which also serves as a probe."""
        was_unhealthy, endpoint.is_unhealthy = endpoint.is_unhealthy, not is_healthy
        endpoint.is_responsive = is_responsive
        if is_healthy and was_unhealthy:
            endpoint.clear_suspicion()
            self._restore(endpoint)
        elif not is_healthy and not endpoint.is_ejected:
            endpoint.is_ejected = True
            if endpoint.is_connected:
                self.healthy.remove(endpoint)
                self.ejected.append(endpoint)

    def _eject(self, endpoint: Item, now: float) -> bool:
        connected = len(self.healthy) + len(self.ejected)
        if len(self.healthy) - 1 < connected * HEALTHY_SHARE_MIN:
            # Ejecting this peer would leave too few in service. With so many failing, those already
            # ejected are no outliers, so put the responsive ones back.
            for other in [each for each in self.ejected if each.is_responsive]:
                self._restore(other)
            return False
        self.healthy.remove(endpoint)
        self.ejected.append(endpoint)
        _begin_ejection(endpoint, now, EJECTION_SECONDS_MIN)
        return True

    def _restore(self, endpoint: Item) -> None:
        if endpoint.is_unhealthy:
            return
        endpoint.is_ejected = endpoint.is_on_trial = False
        endpoint.failures = 0
        if endpoint.is_connected:
            self.ejected.remove(endpoint)
            self.healthy.append(endpoint)
        self._on_restored(endpoint)


def trim(table: dict[Any, Any], count_max: int = REMEMBERED_MAX) -> None:
    """Forget the oldest entries beyond ``count_max``."""
    while len(table) > count_max:
        del table[next(iter(table))]


def _chosen(endpoint: Item, now: float) -> Item:
    """Note that an endpoint gets a call. If it is ejected, that call is its trial."""
    if endpoint.is_ejected:
        endpoint.is_on_trial, endpoint.trial_at = True, now + endpoint.ejection_seconds
    return endpoint


def _begin_ejection(endpoint: Endpoint, now: float, seconds: float) -> None:
    endpoint.is_ejected = True
    endpoint.is_responsive = endpoint.is_on_trial = False
    endpoint.ejection_seconds = min(seconds, EJECTION_SECONDS_MAX)
    endpoint.trial_at = now + endpoint.ejection_seconds


def key_hash(key: bytes) -> int:
    """Hash a routing key. Clients of all versions must agree on the result."""
    return crc32(key, 1)


def _descending_score(key: bytes) -> Callable[[Endpoint], int]:
    """Return a sort key that puts the owner of ``key`` first, and its successors after it."""
    hashed = key_hash(key)
    return lambda endpoint: -key_score(endpoint, hashed)
