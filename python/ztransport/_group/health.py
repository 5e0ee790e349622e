"""Health checks of gRPC servers (``grpc.health.v1.Health/Check``)."""

from __future__ import annotations

import math
import re
from typing import TYPE_CHECKING, Final, Literal

from ztransport._core.health import CHECK, NOT_SERVING
from ztransport._errors import Closed, ConnectionLost, Error, Rejected
from ztransport._ztransport import Notifier

if TYPE_CHECKING:
    from ztransport._core.node import Node
    from ztransport._core.peer import Peer
    from ztransport._types import Metadata
    from ztransport._ztransport import Waiter

Health = Literal["serving", "not serving", "unavailable", "stalled", "silent"]
"""The verdict on a server. A check of an unavailable one ends with ``UNAVAILABLE`` or HTTP 502 to
504: its proxy cannot reach it, is full, or does not forward health checks. A stalled server answers
nothing although its connection is alive: it is frozen behind a proxy, or busy with long calls.
"""

DOUBTFUL: Final = ("unavailable", "stalled")
"""The verdicts that a working server can get too. They eject it only while another is serving."""

CHECK_SECONDS: Final = 1.0
"""The time between two checks."""

DOWN_SHARE: Final = 0.25
"""The share of the usual waits for a server that a failed check has ejected. Until its recovery is
noticed, the others carry its load.
"""

REPLY_SECONDS: Final = 3.0
"""How long to wait for a check's reply before judging the server by the engine's probes, which a
live server acknowledges even if its handlers are busy.
"""

FIRST_REPLY_SECONDS: Final = 0.5
"""The longest time that a new connection stays unused while its first health check runs."""

ANSWER_SECONDS: Final = 1.0
"""For this long after a server has answered a call, a refusal only shows that its proxy is full."""

REFUSALS_MIN: Final = 5
"""How many calls in a row must be refused to show that a server accepts none."""

STALL_SECONDS: Final = 6.0
"""How long a server may send nothing while a check waits, before it counts as stalled."""

STALL_SECONDS_MAX: Final = 60.0
STALL_DECAY: Final = 0.99
"""Long calls raise that time up to this maximum. Each check that ends lowers it by this factor."""

LOST_SECONDS: Final = 10.0
LOST_SECONDS_DOWN: Final = 0.7
LOST_SECONDS_MAX: Final = 60.0
"""The age at which a check without a reply is replaced. It doubles until one has a reply. It starts
lower for a server that a failed check has ejected, which needs another to return.
"""

QUEUED_SECONDS: Final = 600.0
"""The same age for a check that may be queued behind a long call."""

_DEADLINE_EXCEEDED: Final = 4
_RESOURCE_EXHAUSTED: Final = 8
_INTERNAL: Final = 13
_UNAVAILABLE: Final = 14

_APPLICATION_STATUSES: Final = frozenset((3, 5, 6, 9, 10, 11, 15))
"""The statuses that gRPC's libraries never generate, such as ``NOT_FOUND``. A proxy may send any
other without reaching its server.
"""

_BAD_GATEWAY: Final = re.compile("the server answered HTTP 50[234]")
"""The gRPC client's errors for these responses, which have the class of a lost connection."""


class Check:
    """One health check. It has no deadline, and `Activity` decides when it is replaced.

    A busy server keeps a call in its queue even after the caller has given up. Checks that timed
    out every few seconds would thus take the places of real calls.
    """

    def __init__(self, node: Node, peer: Peer) -> None:
        self.peer = peer
        self.is_outstanding = True
        self.found: Health | None = None
        self._node = node
        self._ended = Notifier(node.engine)
        self._waiter: Waiter | None = None

    async def run(self, metadata: Metadata | None) -> None:
        """Make the call. A server that lacks the health service or refuses the check is serving."""
        try:
            if self.is_outstanding:
                self._waiter = waiter = self.peer._request(CHECK, b"", None, metadata)
                await waiter
                self.found = "not serving" if waiter.unwrap().startswith(NOT_SERVING) else "serving"
        except Error as error:
            if self.is_outstanding and self.peer._takes_calls:
                self.found = "unavailable" if is_unavailable(error) else "serving"
        finally:
            self.is_outstanding, self._waiter = False, None
            self._ended.notify()

    def cancel(self) -> None:
        """Give up on the reply."""
        self.is_outstanding = False
        if self._waiter is not None:
            self.peer._interrupt(self._waiter, Closed("the health check was cancelled"))

    async def result(self, peer: Peer, seconds: float) -> Health | None:
        """Wait up to ``seconds``, and judge the server at ``peer``; `None` is inconclusive.

        Without a reply it is silent if a probe stays unanswered, and otherwise only busy.
        """
        probes = []
        try:
            for _ in range(2):
                if self.is_outstanding:
                    wait = self._node._driver.wait_bounded
                    await wait(self._ended.wait(), seconds / 2, shield=False)
                if not self.is_outstanding:
                    return self.found if peer is self.peer else None
                probes.append(_unanswered_probe(peer))
        except Error:
            return None
        return "silent" if probes[0] and probes[0] == probes[1] else "serving"


class Activity:
    """When a server has responded, which decides what a refused or unanswered check means.

    These rules do no I/O, and take the time as an argument.
    """

    def __init__(self) -> None:
        self.answered_at = self._streamed_at = self._check_began_at = -math.inf
        self._waiting_since = -math.inf
        """The start of the outstanding check, or of the first of those that it has replaced."""
        self._refused = self._refused_in_a_row = 0
        self._refused_at = -math.inf
        self.refuses_all_calls = False
        """Whether all calls between two refused checks were refused too. A server that is stopping
        still answers old calls, but unlike a full one, it accepts no new ones in their place.
        """
        self._counts_at_refusal: tuple[int, int] | None = None
        """The accepted and the refused calls at the first of those checks; `None` once one passes.
        """
        self._stream_messages = 0
        self._stall_seconds = STALL_SECONDS
        self._lost_seconds = 0.0

    def count_stream_messages(self, now: float, count: int) -> None:
        """Note the total of the server's open connections. A new one counts from 0."""
        if count not in (0, self._stream_messages):
            self._streamed_at = now
        self._stream_messages = count

    def is_answering(self, now: float) -> bool:
        """Whether the server has just answered a call.

        Messages of open streams do not count, because a server that is stopping sends them too.
        """
        return now - self.answered_at < ANSWER_SECONDS

    def is_only_full(self, now: float) -> bool:
        """Whether a server whose check was refused still accepts and answers calls."""
        return self.is_answering(now) and not self.refuses_all_calls

    def note_refusal(self, now: float) -> None:
        """Count a call that has ended as if a proxy had refused it."""
        if self._refused_at < self.answered_at:
            self._refused_in_a_row = 0
        self._refused_at = now
        self._refused_in_a_row += 1
        self._refused += 1

    def seconds_until_check(self, now: float, running: int) -> float:
        """Return the pause before the next check of a server that is in service.

        A proxy that holds no calls, or refuses far more than it holds, has probably lost its
        server. That is checked again as soon as its last answer is too old to excuse a refusal.
        """
        in_a_row = self._refused_in_a_row if self._refused_at >= self.answered_at else 0
        seems_full = in_a_row < REFUSALS_MIN * running
        if self._counts_at_refusal is None or seems_full or not self.is_answering(now):
            return CHECK_SECONDS
        return min(CHECK_SECONDS, self.answered_at + ANSWER_SECONDS - now)

    @property
    def loses_checks(self) -> bool:
        """Whether a check was replaced for lack of a reply, and none has had one since."""
        return self._lost_seconds > 0

    def while_unanswered(self, now: float, before: Health | None) -> Health:
        """Judge a server whose check waits on a live connection, given its last verdict."""
        if before is not None and before not in ("serving", "silent"):
            return before  # A proxy's acknowledgements are no sign that its server is back.
        return "stalled" if self._quiet_seconds(now) > self._stall_seconds else "serving"

    def was_only_busy(self, now: float) -> None:
        """Allow for long calls, because a server that seemed frozen has answered one."""
        self._stall_seconds = min(2 * self._quiet_seconds(now), STALL_SECONDS_MAX)

    def check_began(self, now: float) -> None:
        """Note that a check was sent."""
        self._check_began_at = now
        if not self._lost_seconds:
            self._waiting_since = now

    def check_ended(self) -> None:
        """Note that a check has had a reply or a refusal."""
        self._stall_seconds = max(STALL_SECONDS, STALL_DECAY * self._stall_seconds)
        self._lost_seconds = 0.0

    def count_calls(self, sent: int, found: Health) -> None:
        """Update `refuses_all_calls` at the end of a check, given the total of calls."""
        if found != "unavailable":
            self._counts_at_refusal, self.refuses_all_calls = None, False
            return
        accepted = sent - self._refused
        if self._counts_at_refusal is None or accepted > self._counts_at_refusal[0]:
            self._counts_at_refusal = accepted, self._refused
        self.refuses_all_calls = self._refused - self._counts_at_refusal[1] >= REFUSALS_MIN

    def gives_up_check(self, now: float, *, is_down: bool, has_calls: bool) -> bool:
        """Decide whether to replace the outstanding check."""
        limit = self._lost_seconds or (LOST_SECONDS_DOWN if is_down else LOST_SECONDS)
        if has_calls and not is_down and self._quiet_seconds(now) > ANSWER_SECONDS:
            limit = QUEUED_SECONDS
        if is_lost := now - self._check_began_at > limit:
            self._lost_seconds = min(2 * limit, LOST_SECONDS_MAX)
        return is_lost

    def _quiet_seconds(self, now: float) -> float:
        return now - max(self._waiting_since, self.answered_at, self._streamed_at)


def is_answer(error: Error) -> bool:
    """Whether an error shows that the server's application has handled the call."""
    return isinstance(error, Rejected) and error.code in _APPLICATION_STATUSES


def is_server_error(error: Error) -> bool:
    """Whether an error is about the server's state, so that another might have succeeded."""
    is_own = isinstance(error, Rejected) and error.code in (_RESOURCE_EXHAUSTED, _INTERNAL)
    return is_own or is_unavailable(error)


def is_unavailable(error: Error) -> bool:
    """Whether an error may be that of a proxy that is full, or has given up on its server."""
    if isinstance(error, Rejected):
        return error.code in (_UNAVAILABLE, _DEADLINE_EXCEEDED)
    return isinstance(error, ConnectionLost) and _BAD_GATEWAY.match(error.cause) is not None


def _unanswered_probe(peer: Peer) -> int:
    """Return the number of the probe that awaits the server's acknowledgement, or 0."""
    counted = peer.statistics()
    return counted.sent.pings if counted.sent.pings > counted.received.pings else 0
