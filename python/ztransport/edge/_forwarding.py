"""Forwards a client's call to the server that a `Route` chooses, and relays the response."""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from typing import TYPE_CHECKING, Generic, TypeVar

import trio

from ztransport._core.stream import NO_PAYLOAD
from ztransport._errors import Error

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    import ztransport as zt
    from ztransport._types import Metadata
    from ztransport.edge.calls import Call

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

    def open_stream(self, choice: Choice, first: bytes, metadata: Metadata) -> Awaitable[zt.Stream]:
        """Open a call of any kind, with a ``first`` message unless that is ``NO_PAYLOAD``."""
        raise NotImplementedError

    def status(self, call: Call, error: Error) -> Error:  # noqa: ARG002
        """Return the error that the client gets when the forwarded call fails with ``error``."""
        return error


class Forwarder(Generic[Choice]):
    """Writes a call's audit line and forwards it to a server. No call is processed twice."""

    def __init__(self, route: Route[Choice]) -> None:
        self._route = route

    async def unary(self, call: Call) -> bytes:
        """Forward a call that is known to be unary, and return its reply."""
        route = self._route
        choice = await route.choose(call, _seconds_left(call))
        call.record("STARTED")
        try:
            return await route.request(choice, call, route.metadata(call))
        except Error as error:
            raise route.status(call, error) from None

    async def open(self, call: Call, first: bytes) -> zt.Stream:
        """Open the stream on which a call is forwarded. The caller must close it."""
        route = self._route
        choice = await route.choose(call, _seconds_left(call))
        call.record("STARTED")
        try:
            return await route.open_stream(choice, first, route.metadata(call))
        except Error as error:
            raise route.status(call, error) from None

    async def stream(self, call: Call, client: zt.Stream) -> None:
        """Forward a call of any kind, relaying messages both ways under flow control."""
        is_complete = client.is_peer_finished
        arrived = await anext(client.batches(), []) if is_complete else []
        onward = await self.open(call, arrived[0] if arrived else NO_PAYLOAD)
        try:
            if is_complete and len(arrived) <= 1:  # like most unary calls: no second task is needed
                onward.finish()
                await self.relay(call, onward, client.send_many)
            else:
                await self._relay_both(call, client, onward, arrived[1:])
        finally:
            onward.close()

    async def _relay_both(
        self, call: Call, client: zt.Stream, onward: zt.Stream, arrived: list[bytes]
    ) -> None:
        # Collect errors instead of raising them in the nursery: in an exception group with a
        # cancellation, an ordinary status would be treated as an unexpected exception.
        errors: list[Error] = []

        async def send() -> None:
            try:
                await _relay_request(client, onward, arrived)
            except Error as error:
                errors.append(error)
                tasks.cancel_scope.cancel()

        async with trio.open_nursery() as tasks:
            tasks.start_soon(send)
            try:
                await self.relay(call, onward, client.send_many)
            except Error as error:
                errors.append(error)
            tasks.cancel_scope.cancel()
        if errors:
            raise errors[0]

    async def relay(
        self, call: Call, onward: zt.Stream, deliver: Callable[[list[bytes]], Awaitable[None]]
    ) -> None:
        """Relay headers, messages and trailers. Raises any status but OK."""
        client, batches = call.stream, onward.batches()
        assert client is not None
        while (headers := onward.headers) is None:
            await onward._readable()
        if headers or not (onward.is_closed or onward.is_peer_finished):
            client.send_headers(headers)
        while True:
            try:
                messages = await anext(batches, None)
            except Error as error:
                client.set_trailers(error.trailers)
                raise self._route.status(call, error) from None
            if messages is None:
                return client.set_trailers(onward.trailers)
            # The sole reply of a finished call may be a unary one, which must not be repeated.
            if len(messages) > 1 or not onward.is_peer_finished:
                note_reply(call, client)
            await deliver(messages)


def note_reply(call: Call, client: zt.Stream) -> None:
    """Note that a call has had a reply, so that an abort from now on has the status UNAVAILABLE.

    That is safe because gRPC never retries a call that has had a reply. It is also the status after
    which clients reopen long-lived streams, such as watches.
    """
    if not call.has_replies:
        call.has_replies = True
        client._set_resumable()


async def _relay_request(client: zt.Stream, onward: zt.Stream, arrived: list[bytes]) -> None:
    try:
        await onward.send_many(arrived)
        async for messages in client.batches():
            await onward.send_many(messages)
    except Error:
        # If the server has ended the call, the task that relays its response reports the status.
        if not onward.is_closed:
            raise
    onward.finish()


def _seconds_left(call: Call) -> float:
    return math.inf if call.deadline is None else max(0.0, call.deadline - trio.current_time())
