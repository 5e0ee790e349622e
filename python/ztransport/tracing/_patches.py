"""Wraps the calls and handlers of nodes in spans, and removes the wrappers again.

Trace a new call through a hook, such as `Peer._in_span`, and do not replace its method. A fast path
that bypasses a replaced method must otherwise test whether it was replaced.
"""

from __future__ import annotations

import functools
import inspect
import threading
from collections.abc import Awaitable, Callable, Mapping
from contextvars import ContextVar
from typing import Any, Final, cast

from opentelemetry import context, propagate, trace
from opentelemetry.trace import SpanKind, Tracer, TracerProvider

import ztransport
from ztransport._base.buffers import is_buffer
from ztransport._base.public import public
from ztransport._base.types import Metadata, Payload
from ztransport._broker import lane_wire
from ztransport._core.node import Node
from ztransport._core.opening import Opening
from ztransport._core.peer import InSpan, Peer
from ztransport._core.stream import NO_PAYLOAD, Stream
from ztransport._errors import Error, calls_handlers
from ztransport._group.group import Group
from ztransport._ztransport import InThread, Message
from ztransport.pubsub._lanes.calls import Publish
from ztransport.pubsub._lanes.groups import GroupPublish
from ztransport.tracing._conventions import GRPC, endpoint
from ztransport.tracing._spans import (
    CallSpan,
    Current,
    HandlerSpan,
    TracedOpening,
    TracedStream,
    deferring,
    forwarding,
)

CALLS: Final = {
    "request": SpanKind.CLIENT,
    "request_many": SpanKind.CLIENT,
    "send": SpanKind.PRODUCER,
    "send_many": SpanKind.PRODUCER,
}
"""The traced methods of a peer, and their span kinds."""

_GROUP_CALLS: Final = {
    "request": SpanKind.CLIENT,
    "request_all": SpanKind.CLIENT,
    "send": SpanKind.PRODUCER,
    "send_all": SpanKind.PRODUCER,
}
"""The traced methods of a group, and their span kinds. One span covers all attempts of a call."""

SYSTEM: Final = {"rpc.system": "ztransport"}

_METADATA_BYTES_MIN: Final = 1_024
"""The metadata that every node accepts, whatever its limits."""

_GRPC_METADATA_BYTES: Final = 7_168
"""The metadata that fits, with a call's other headers, into a gRPC server's default of 8 KiB."""

_ENTRY_OVERHEAD_BYTES: Final = 3

_is_sending: Final = ContextVar("ztransport.tracing.is_sending", default=False)
"""Whether this thread is in a traced send. OpenTelemetry may log during it, and a logging
handler may send that line. A span for that send would be logged about in turn, without end.
"""

_replaced: list[tuple[type, str, Any]] = []
_replacing = threading.Lock()
"""Guards `_replaced`, because the event loops of several threads may each call `instrument`."""


@public("ztransport.tracing")
def instrument(tracer_provider: TracerProvider | None = None) -> None:
    """Trace the calls of all peers and groups, and the handlers that are registered from now on.

    It applies to Trio, asyncio and `ztransport.sync`. A stream's span ends with its block.
    Without one, it ends when the stream is read to its end, closed or dropped.

    A handler's span lasts until a deferred reply is sent, but does not include the wait for a
    forwarded call. The calls of a handler carry its caller's baggage.

    A span has the status ``ERROR`` if its call or handler fails or is cancelled.
    `Peer.request_many` and `Group.request_all` have one span, which fails with any result unless
    the ``quorum`` is reached. A handler's span does not fail when the caller closes the stream. Of
    the gRPC statuses that a handler can choose, it fails only for ``UNKNOWN``,
    ``DEADLINE_EXCEEDED``, ``UNIMPLEMENTED``, ``INTERNAL``, ``UNAVAILABLE`` and ``DATA_LOSS``.

    The attributes follow OpenTelemetry's conventions for RPC:

    - ``rpc.system``: ``grpc`` or ``ztransport``.
    - ``rpc.method``: the subject, which also names the span. If a gRPC method is unknown, or a
      prefix handler denies the call, it is ``_OTHER``, the span is named ``grpc``, and
      ``rpc.method_original`` has the subject.
    - ``server.address``, ``server.port``: the called peer, or a group's name.
    - ``client.address``, ``client.port``: a handler's caller.
    - ``rpc.grpc.status_code``: the status as a number, if known.
    - ``error.type``: a failure's gRPC status, or else the class of the exception.
    """
    with _replacing:
        if not _replaced:
            _instrument(trace.get_tracer("ztransport", ztransport.__version__, tracer_provider))


def _instrument(tracer: Tracer) -> None:
    for owner, calls, publish in ((Peer, CALLS, Publish), (Group, _GROUP_CALLS, GroupPublish)):
        is_standard = owner.request is publish.request
        for name, kind in calls.items():
            _replace(owner, name, _calling(getattr(owner, name), tracer, kind))
        if is_standard:
            _replace(publish, "request", owner.request)
        _replace(publish, "attempt", _publishing(publish.attempt, tracer))
        _replace(owner, "_in_span", _blocking(tracer, calls))
    _replace(Peer, "send_nowait", _sending(Peer.send_nowait, _blocking(tracer, CALLS)))
    _replace(Peer, "open_stream", _opening(Peer.open_stream, tracer))
    _replace(Group, "_open_stream", _opening_in_group(Group._open_stream, tracer))
    _replace(Message, "defer", deferring(Message.defer))
    for name in ("forward", "_forward_or_give_up", "_forward_pinned"):
        _replace(Message, name, forwarding(getattr(Message, name)))
    for name in ("_handle", "_handle_prefix", "_handle_stream", "_handle_stream_prefix"):
        is_by_prefix = name.endswith("_prefix")
        _replace(Node, name, _handling(getattr(Node, name), tracer, is_by_prefix=is_by_prefix))


@public("ztransport.tracing")
def uninstrument() -> None:
    """Stop tracing calls. Handlers that were registered meanwhile stay traced."""
    with _replacing:
        while _replaced:
            owner, name, original = _replaced.pop()
            setattr(owner, name, original)


def _replace(owner: type, name: str, traced: Callable[..., Any]) -> None:
    _replaced.append((owner, name, getattr(owner, name)))
    setattr(owner, name, traced)


def _calling(
    call: Callable[..., Awaitable[Any]], tracer: Tracer, kind: SpanKind
) -> Callable[..., Awaitable[Any]]:
    @functools.wraps(call)
    async def traced(
        peer: Peer | Group, subject: str, *sent: Any, metadata: Metadata | None = None, **named: Any
    ) -> Any:
        span = _begin(tracer, peer, subject, kind)
        with span.current():
            result = await call(peer, subject, *sent, metadata=_carried(peer, metadata), **named)
        span.end(_returned_error(result, named.get("quorum")))
        return result

    return traced


def _returned_error(result: object, quorum: int | None) -> Error | None:
    """Return the first error among the results of a batch or broadcast, unless it has a quorum."""
    if quorum is not None or not isinstance(result, list | dict):
        return None
    results = result.values() if isinstance(result, dict) else result
    return next((each for each in results if isinstance(each, Error)), None)


def _blocking(tracer: Tracer, kinds: Mapping[str, SpanKind]) -> InSpan:
    """Trace a blocking call in its own thread.

    The caller may be a logging handler that holds its lock. If the span ended in the loop's thread,
    a warning of the exporter would wait there for that lock, and both threads would deadlock.
    """

    def traced(
        peer: Peer | Group,
        name: str,
        call: Callable[..., Any],
        subject: str,
        metadata: Metadata | None,
        *sent: Any,
        quorum: int | None = None,
    ) -> Any:
        is_send = (kind := kinds[name]) is SpanKind.PRODUCER
        if is_send and _is_sending.get():
            return call(subject, *sent, metadata)
        token = _is_sending.set(is_send or _is_sending.get())
        try:
            span = _begin(tracer, peer, subject, kind)
            with span.current():
                result = call(subject, *sent, _carried(peer, metadata))
            span.end(_returned_error(result, quorum))
        finally:
            _is_sending.reset(token)
        return result

    return traced


def _sending(send_nowait: Callable[..., None], in_span: InSpan) -> Callable[..., None]:
    @functools.wraps(send_nowait)
    def traced(
        peer: Peer, subject: str, payload: Payload, metadata: Metadata | None = None
    ) -> None:
        in_span(peer, "send", functools.partial(send_nowait, peer), subject, metadata, payload)

    return traced


def _publishing(attempt: Callable[..., Awaitable[bytes]], tracer: Tracer) -> Callable[..., Any]:
    """Trace an attempt on a lane as the request for which it stands."""

    async def traced(call: Publish, payload: Payload, metadata: Metadata, timeout: float) -> bytes:
        span = _begin(tracer, call._server, lane_wire.PLAIN, SpanKind.CLIENT)
        with span.current(end_on_exit=True):
            return await attempt(call, payload, _carried(call._server, metadata), timeout)

    return traced


def _begin(tracer: Tracer, peer: Peer | Group, subject: str, kind: SpanKind) -> CallSpan:
    # An exporter sets this key. If it sends through a node, each export would cause another.
    if context.get_value(context._SUPPRESS_INSTRUMENTATION_KEY):
        return CallSpan(trace.INVALID_SPAN, is_grpc=False)
    if isinstance(peer, Group):
        address, is_grpc = peer._pool.name, peer._pool.protocol == "grpc"
    else:
        address, is_grpc = peer.address or "", peer._is_grpc_server
    attributes = {**_method(subject, is_grpc=is_grpc), **endpoint("server", address)}
    return CallSpan(tracer.start_span(subject, kind=kind, attributes=attributes), is_grpc=is_grpc)


def _method(subject: str, *, is_grpc: bool) -> dict[str, str]:
    system = {"rpc.system": GRPC} if is_grpc else SYSTEM
    return {**system, "rpc.method": subject}


def _carried(peer: Peer | Group, metadata: Metadata | None) -> Metadata | None:
    """Return the metadata with as much of the trace context as the receiver accepts."""
    if isinstance(peer, Peer) and peer.protocol == "zeebe":
        return metadata
    carrier: dict[str, str] = {}
    propagate.inject(carrier)
    added = {key: value.encode() for key, value in carrier.items()}
    own = list(metadata.items() if isinstance(metadata, Mapping) else metadata or ())
    while added:
        pairs = [*(pair for pair in own if pair[0] not in added), *added.items()]
        if _accepts(peer, sum(_size(*pair) for pair in pairs)):
            # Pairs are for a gRPC server, and may repeat a key.
            return pairs if isinstance(metadata, list | tuple) else dict(pairs)
        # The longest field is the baggage, or else the trace state. The span's ids go last.
        del added[max(added, key=lambda key: (key != "traceparent", len(added[key])))]
    return metadata


def _size(key: object, value: object) -> int:
    """Return the encoded size of a metadata entry. The call itself reports one of a wrong type."""
    size = memoryview(cast("bytes", value)).nbytes if is_buffer(value) else len(str(value))
    return _ENTRY_OVERHEAD_BYTES + len(str(key).encode(errors="replace")) + size


def _accepts(receiver: Peer | Group, size: int) -> bool:
    """Whether a peer, or each connected peer of a group, accepts this much metadata."""
    if size <= _METADATA_BYTES_MIN:
        return True
    if isinstance(receiver, Peer):
        is_grpc = receiver._is_grpc_server
        return size <= (_GRPC_METADATA_BYTES if is_grpc else receiver._metadata_bytes_max or 0)
    peers = [replica.peer for replica in receiver._pool.replicas.values()]
    answers = [_accepts(peer, size) for peer in peers if peer is not None and peer.is_up]
    return bool(answers) and all(answers)


class _AttemptMetadata(dict[str, bytes]):
    """Marks a group's attempt to open a stream, which gets no span of its own."""

    def __init__(self, metadata: Metadata | None) -> None:
        super().__init__(metadata or ())  # An untraced peer gets these.
        self.metadata = metadata


def _opening(open_stream: Callable[..., Stream], tracer: Tracer) -> Callable[..., Stream]:
    @functools.wraps(open_stream)
    def traced(
        peer: Peer,
        subject: str,
        payload: Payload = NO_PAYLOAD,
        *,
        metadata: Metadata | None = None,
        timeout: float | None = None,
    ) -> Stream:
        if isinstance(metadata, _AttemptMetadata):
            return TracedStream(peer, subject, payload, metadata.metadata)._opened_within(timeout)
        span = _begin(tracer, peer, subject, SpanKind.CLIENT)
        with span.current():
            stream = TracedStream(peer, subject, payload, _carried(peer, metadata))
            stream._opened_within(timeout)
        stream._span = span
        return stream

    return traced


def _opening_in_group(
    open_stream: Callable[..., Opening[Stream]], tracer: Tracer
) -> Callable[..., Opening[Stream]]:
    def traced(group: Group, subject: str, payload: Payload, *others: Any) -> Opening[Stream]:
        *others_but_last, metadata = others
        marker = _AttemptMetadata(metadata)
        opening = open_stream(group, subject, payload, *others_but_last, marker)

        async def opened() -> Stream:
            span = _begin(tracer, group, subject, SpanKind.CLIENT)
            with span.current():
                marker.metadata = _carried(group, metadata)
                stream = await opening
            span.span.set_attributes(endpoint("server", stream.peer.address))
            if isinstance(stream, TracedStream):
                stream._span = span
            else:  # `uninstrument` was called meanwhile.
                span.span.end()
            return stream

        return TracedOpening(opened)

    return traced


def _handling(
    register: Callable[..., None], tracer: Tracer, *, is_by_prefix: bool
) -> Callable[..., None]:
    handle = functools.partial(_handle, tracer, is_by_prefix=is_by_prefix)

    @functools.wraps(register)
    def traced(node: Node, subject: str, handler: Callable[[Any], Any], *is_async: bool) -> None:
        if isinstance(handler, InThread):
            function = functools.partial(handle, handler.function)
            register(
                node, subject, InThread(handler.queue, function, handler.is_ordered), *is_async
            )
            return
        register(node, subject, functools.partial(handle, handler), *is_async)

    return traced


@calls_handlers
def _handle(
    tracer: Tracer, handler: Callable[[Any], Any], message: Message | Stream, *, is_by_prefix: bool
) -> Any:
    if (subject := message.subject) in {lane_wire.OPEN, lane_wire.STOPPING, lane_wire.PROBE}:
        return handler(message)
    subject = lane_wire.PLAIN if subject.startswith(lane_wire.PREFIX) else subject
    carrier = {key: value.decode("latin-1") for key, value in message.metadata.items()}
    callers = propagate.extract(carrier)
    method = _method(subject, is_grpc=message.peer.protocol == "grpc")
    attributes = {**method, **endpoint("client", message.peer.address)}
    span = tracer.start_span(subject, callers, SpanKind.SERVER, attributes)
    served = HandlerSpan(span, message, is_by_prefix=is_by_prefix)
    try:
        with Current(span, callers):
            result = handler(message)
    except BaseException as error:
        served.note_return(error)
        raise
    if inspect.isawaitable(result):
        served.awaitable = result
        return _finish(callers, served, result)
    served.note_return(None)
    return result


@calls_handlers
async def _finish(callers: context.Context, served: HandlerSpan, result: Awaitable[Any]) -> Any:
    try:
        with Current(served.span, callers):
            reply = await result
    except BaseException as error:
        served.note_return(error)
        raise
    served.note_return(None)
    return reply
