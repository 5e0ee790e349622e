"""Forwards a client's call to the server that a `Route` chooses, and relays the response."""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from typing import TYPE_CHECKING, Generic, TypeVar

import trio

from ztransport._errors import Error, LimitExceeded
from ztransport.edge._misconfiguration import limit_remedy, needing

if TYPE_CHECKING:
    from collections.abc import Awaitable

    import ztransport as zt
    from ztransport._base.types import Metadata
    from ztransport.edge._calls import Call

Choice = TypeVar("Choice")


class Route(ABC, Generic[Choice]):
    """The servers behind an edge. ``Choice`` is the type that identifies a call's destination."""

    @abstractmethod
    async def choose(self, call: Call, seconds: float) -> Choice:
        """Choose the destination of a call with ``seconds`` left. Raises if none is available."""

    @abstractmethod
    def metadata(self, call: Call) -> Metadata:
        """Return the client's metadata as it is forwarded, with the caller's name."""

    @abstractmethod
    def request(self, choice: Choice, call: Call, metadata: Metadata) -> Awaitable[bytes]:
        """Send a unary call to the chosen destination, and return its reply."""

    def status(self, call: Call, error: Error) -> Error:  # noqa: ARG002
        """Return the error that the client gets when the forwarded call fails with ``error``."""
        return needing(limit_remedy(error), error) if isinstance(error, LimitExceeded) else error


class Forwarder(Generic[Choice]):
    """Writes a call's audit line and forwards it to a server. No call is processed twice."""

    def __init__(self, route: Route[Choice]) -> None:
        self._route = route

    async def unary(self, call: Call) -> bytes:
        """Forward a call that is known to be unary, and return its reply."""
        route = self._route
        choice = await route.choose(call, seconds_left(call))
        call.record("STARTED")
        try:
            return await route.request(choice, call, route.metadata(call))
        except Error as error:
            raise route.status(call, error).passed_on() from None


def without_address(call: Call, error: Error, server: str) -> str:
    """Return the cause of a failure for the client. A server's address goes to the audit log."""
    is_outage = isinstance(error, ConnectionError)
    cause = f"the {server} is unreachable, or its connection broke" if is_outage else error.cause
    if cause != error.text:
        call.details["reason"] = error.text
    return cause


def note_reply(call: Call, client: zt.Stream) -> None:
    """Note that a call has had a reply, so that an abort from now on has the status UNAVAILABLE.

    That is safe because gRPC never retries a call that has had a reply. It is also the status after
    which clients reopen long-lived streams, such as watches.
    """
    if not call.has_replies:
        call.has_replies = True
        client._set_resumable()


def seconds_left(call: Call) -> float:
    """Return the time until a call's deadline; infinite if it has none."""
    return math.inf if call.deadline is None else max(0.0, call.deadline - trio.current_time())
