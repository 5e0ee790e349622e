"""Health checks of gRPC servers (``grpc.health.v1.Health/Check``).

Each check asks about the whole server. It fails on `NOT_SERVING`, `UNAVAILABLE`,
`DEADLINE_EXCEEDED`, HTTP 502 to 504, or silence. A silent server may only be busy with the group's
own calls, so it can stay in service until one of those times out. Nor does a check fail while it is
queued behind an upload that makes progress.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Final, Literal

from ztransport._core.health import CHECK, NOT_SERVING
from ztransport._errors import Closed, DeadlineExceeded, Error, Rejected
from ztransport._group.balancer import FAILURES_MAX
from ztransport._ztransport import Notifier

if TYPE_CHECKING:
    from ztransport._base.types import Metadata
    from ztransport._core.node import Node
    from ztransport._core.peer import Peer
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
"""The share of the usual waits after a failed check. Until the next one, either the others carry
the server's load, or it may fail its calls.
"""

REPLY_SECONDS: Final = 3.0
"""How long to wait for a check's reply before judging the server by the engine's probes, which a
live server acknowledges even if its handlers are busy.
"""

FIRST_REPLY_SECONDS: Final = 0.5
"""The longest time that a new connection stays unused while its first health check runs."""

ANSWER_SECONDS: Final = 1.0
"""For this long after a server has answered a call, a refusal only shows that its proxy is full."""

STALL_SECONDS: Final = 6.0
"""How long a server may send nothing while a check waits, before it counts as stalled."""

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
_UNAVAILABLE: Final = 14

APPLICATION_STATUSES: Final = frozenset((3, 5, 6, 9, 10, 11, 15))
"""The statuses that gRPC's libraries never generate, such as ``NOT_FOUND``. A proxy may send any
other without reaching its server.
"""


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

    async def run(self, metadata: Metadata | None, before: Health | None) -> None:
        """Make the call. A server that lacks the health service or refuses the check is serving."""
        try:
            if self.is_outstanding:
                self._waiter = waiter = self.peer._request(CHECK, b"", None, metadata)
                await waiter
                self.found = "not serving" if waiter.unwrap().startswith(NOT_SERVING) else "serving"
        except Error as error:
            if self.is_outstanding and self.peer._takes_calls:
                self.found = "unavailable" if is_unavailable(error) else "serving"
                if before == "not serving" and status_of(error) == _RESOURCE_EXHAUSTED:
                    self.found = before  # The check has not reached the health service.
        finally:
            self.is_outstanding, self._waiter = False, None
            self._ended.notify()

    def cancel(self) -> None:
        """Give up on the reply."""
        self.is_outstanding = False
        if self._waiter is not None:
            self.peer._interrupt(self._waiter, Closed("the health check was cancelled"))

    @property
    def is_behind_upload(self) -> bool:
        """Whether the health check is queued behind other output that is still moving."""
        try:
            return self.peer._seconds_since_progress < STALL_SECONDS
        except Error:
            return False

    async def result(self, peer: Peer, seconds: float) -> Health | None:
        """Wait up to ``seconds``, and return the health of ``peer``'s server; `None` if unknown.

        Without a reply to the check, the server is silent if a probe stays unanswered too, and
        otherwise only busy. Both may be queued behind an upload, so the server is not silent while
        that moves.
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
            is_receiving = peer._seconds_since_progress < REPLY_SECONDS
        except Error:
            return None
        return "silent" if probes[0] and probes[0] == probes[1] and not is_receiving else "serving"


class Activity:
    """When a server has responded, which decides what a refused or unanswered check means.

    These rules do no I/O, and take the time as an argument.
    """

    def __init__(self) -> None:
        self.answered_at = self._streamed_at = self._check_began_at = -math.inf
        self._waiting_since = -math.inf
        """The start of the outstanding check, or of the first of those that it has replaced."""
        self.refused = 0
        """The calls that have ended as if a proxy had refused them."""
        self._last_accepting = 0, 0, -math.inf
        """The accepted calls, `refused` and the time, when a check last found more accepted."""
        self.risks_calls = False
        """Whether a call was abandoned, or a poll sent, since the last answer or ended check."""
        self.calls_checked = 0
        """The total of calls that were sent before the last check that has ended."""
        self._stream_messages = 0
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
        """Whether a server whose check was refused still accepts and answers calls.

        One that is stopping answers old calls too, but accepts no new ones in their place.
        """
        _, refused, since = self._last_accepting
        is_stopping = self.answered_at > since and self.refused - refused >= FAILURES_MAX
        return self.is_answering(now) and not is_stopping

    @property
    def loses_checks(self) -> bool:
        """Whether a check was replaced for lack of a reply, and none has had one since."""
        return self._lost_seconds > 0

    def while_unanswered(self, now: float, before: Health | None) -> Health:
        """Judge a server whose check waits on a live connection, given its last verdict."""
        if before == "unavailable" and self.is_answering(self._waiting_since):
            before = "serving"  # An answer has freed a slot for the check: the proxy was only full.
        if before is not None and before not in ("serving", "silent"):
            return before  # A proxy's acknowledgements are no sign that its server is back.
        return "stalled" if self._quiet_seconds(now) > STALL_SECONDS else "serving"

    def check_began(self, now: float) -> None:
        """Note that a check was sent."""
        self._check_began_at = now
        if not self._lost_seconds:
            self._waiting_since = now

    def check_ended(self, now: float, calls_before: int) -> None:
        """Note that a check has had a reply or a refusal, given the total of calls before it."""
        self._lost_seconds, self.risks_calls, self.calls_checked = 0.0, False, calls_before
        if (accepted := calls_before - self.refused) > self._last_accepting[0]:
            self._last_accepting = accepted, self.refused, now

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


def status_of(error: BaseException | None) -> int | None:
    """Return the status with which a server has ended a call, if it has sent one."""
    return error.code if isinstance(error, Rejected) else None


def is_abandoned(error: BaseException) -> bool:
    """Whether a call has timed out, here or at a proxy, or was cancelled."""
    is_timeout = isinstance(error, DeadlineExceeded) or status_of(error) == _DEADLINE_EXCEEDED
    return is_timeout or not isinstance(error, Error)


def is_unavailable(error: BaseException) -> bool:
    """Whether an error may be that of a proxy that is full, or has given up on its server."""
    if isinstance(error, Rejected):
        return error.code in (_UNAVAILABLE, _DEADLINE_EXCEEDED)
    return isinstance(error, Error) and error._defect == "bad_gateway"


def _unanswered_probe(peer: Peer) -> int:
    """Return the number of the probe that awaits the server's acknowledgement, or 0."""
    counted = peer.statistics()
    return counted.sent.pings if counted.sent.pings > counted.received.pings else 0
