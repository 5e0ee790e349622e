"""Forwards the calls that are not known to be unary, and relays their messages both ways."""

from __future__ import annotations

from typing import TYPE_CHECKING

import trio

from ztransport._core.stream import NO_PAYLOAD
from ztransport._errors import Error
from ztransport._group.calls import open_stream
from ztransport.edge._forwarding import Forwarder, note_reply, seconds_left
from ztransport.edge._upstream.route import Attempts, UpstreamRoute

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    import ztransport as zt
    from ztransport.edge._calls import Call
    from ztransport.edge._upstream.servers import Upstreams


class StreamForwarder(Forwarder[Attempts]):
    """Also forwards streams. One that an upstream does not process is retried at another."""

    def __init__(self, route: UpstreamRoute, upstreams: Upstreams) -> None:
        super().__init__(route)
        self._upstreams, self._load = upstreams, upstreams.load

    async def open(self, call: Call, first: bytes) -> zt.Stream:
        """Open the stream on which a call is forwarded. The caller must close it."""
        route = self._route
        choice = await route.choose(call, seconds_left(call))
        call.record("STARTED")
        try:
            return await open_stream(choice, first, route.metadata(call), choice.deadline)
        except Error as error:
            raise route.status(call, error) from None

    async def stream(self, call: Call, client: zt.Stream) -> bytes:
        """Forward a call of any kind, relaying messages both ways under flow control."""
        is_complete = client.is_peer_finished
        arrived = _unread(client) if is_complete else []
        load, onward = self._load, None
        load.add(call)
        try:
            onward = await self.open(call, arrived[0] if arrived else NO_PAYLOAD)
            if is_complete and len(arrived) <= 1:  # like most unary calls: no second task is needed
                onward._finish()
                await self.relay(call, onward)
            else:
                await self._relay_both(call, client, onward, arrived[1:])
        except Error as error:
            error.passed_on()
            raise
        finally:
            load.remove(call)
            if onward is not None:
                onward.close()
        load.classify(call.method, is_unary=client.sent_count == onward.sent_count == 1)
        return b""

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
                await self.relay(call, onward)
            except Error as error:
                errors.append(error)
            tasks.cancel_scope.cancel()
        if errors:
            raise errors[0]

    async def relay(
        self,
        call: Call,
        onward: zt.Stream,
        deliver: Callable[[list[bytes]], Awaitable[None]] | None = None,
    ) -> None:
        """Relay headers, messages and trailers. Raises any status but OK.

        If ``deliver`` is given, it sends the messages to the client.
        """
        client = call.stream
        assert client is not None
        while (headers := onward.headers) is None:
            await onward._readable()
        if headers or not (onward.is_peer_finished or onward.is_closed):
            client.send_headers(headers)
        while deliver or not (onward.is_peer_finished and _queue_rest(call, onward, client)):
            try:
                messages = onward._batch()
            except StopAsyncIteration:
                break
            except Error as error:
                client.set_trailers(error.trailers)
                raise self._route.status(call, error) from None
            if messages is None:
                await onward._readable()
                continue
            self._load.remove(call)
            if not call.has_replies:
                self._upstreams.answered(call)
            # The sole reply of a finished call may be a unary one, which must not be repeated.
            if len(messages) > 1 or not onward.is_peer_finished:
                note_reply(call, client)
            await (deliver or client.send_many)(messages)
        if trailers := onward.trailers:
            client.set_trailers(trailers)


def _queue_rest(call: Call, finished: zt.Stream, client: zt.Stream) -> bool:
    """Queue the last replies of a call, and return whether the client had credit for all.

    `Stream.send_many` may yield or write at once. This does neither, so that the replies and the
    status leave in one write, together with those of other calls.
    """
    try:
        has_queued_all = bool(finished._forward(client))
    except StopAsyncIteration:
        return True
    if client.sent_count > 1 or not has_queued_all:  # a first message needs no credit to be queued
        note_reply(call, client)
    return has_queued_all


def _unread(finished: zt.Stream) -> list[bytes]:
    try:
        return finished._batch() or []
    except StopAsyncIteration:
        return []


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
