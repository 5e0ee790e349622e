"""Health checks of gRPC servers (``grpc.health.v1.Health/Check``)."""

from __future__ import annotations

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

Health = Literal["serving", "not serving", "unavailable", "silent"]
"""The verdict on a server. A check of an unavailable one ends with ``UNAVAILABLE`` or HTTP 502 to
504: its proxy cannot reach it, or does not forward health checks.
"""

CHECK_SECONDS: Final = 1.0
"""The time between two checks."""

REPLY_SECONDS: Final = 3.0
"""How long to wait for a check's reply before judging the server by the engine's probes, which a
live server acknowledges even if its handlers are busy.
"""

FIRST_REPLY_SECONDS: Final = 0.5
"""The longest time that a new connection stays unused while its first health check runs."""

_UNAVAILABLE: Final = 14

_BAD_GATEWAY: Final = re.compile("the server answered HTTP 50[234]")
"""The gRPC client's errors for these responses, which have the class of a lost connection."""


class Check:
    """One health check. It has no deadline.

    A busy server keeps a call in its queue even after the caller has given up. Checks that timed
    out and were repeated would thus take the places of real calls.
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
                self.found = "unavailable" if _is_unavailable(error) else "serving"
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


def _is_unavailable(error: Error) -> bool:
    if isinstance(error, Rejected):
        return error.code == _UNAVAILABLE
    return isinstance(error, ConnectionLost) and _BAD_GATEWAY.match(error.cause) is not None


def _unanswered_probe(peer: Peer) -> int:
    """Return the number of the probe that awaits the server's acknowledgement, or 0."""
    counted = peer.statistics()
    return counted.sent.pings if counted.sent.pings > counted.received.pings else 0
