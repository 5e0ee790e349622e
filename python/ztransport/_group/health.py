"""Health checks of gRPC servers (``grpc.health.v1.Health/Check``)."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, Literal

from ztransport._core.health import CHECK, NOT_SERVING
from ztransport._errors import DeadlineExceeded, Error

if TYPE_CHECKING:
    from ztransport._core.peer import Metadata, Peer

Health = Literal["serving", "not serving", "silent"]

CHECK_SECONDS: Final = 1.0
"""The time between two checks."""

REPLY_SECONDS: Final = 3.0
"""The timeout of a health check. Meanwhile the engine sends an HTTP/2 frame that must be
acknowledged, so a live server sends bytes even if its handlers are busy.
"""

FIRST_REPLY_SECONDS: Final = 0.5
"""The longest time that a new connection stays unused while its first health check runs."""


async def check(peer: Peer, seconds: float, metadata: Metadata | None) -> Health | None:
    """Check a gRPC server's health. `None` means that the result is inconclusive.

    Only ``NOT_SERVING`` and silence count against a server. A server counts as serving if it lacks
    the health service, refuses the check, or only has busy handlers.
    """
    try:
        received = peer.statistics().bytes_received
        try:
            await (waiter := peer._request(CHECK, b"", seconds, metadata))
            reply: bytes = waiter.unwrap()
        except DeadlineExceeded as error:
            if error.retry_safe:
                return None
            return "silent" if peer.statistics().bytes_received == received else "serving"
    except Error:
        return "serving" if peer._takes_calls else None
    return "not serving" if reply.startswith(NOT_SERVING) else "serving"
