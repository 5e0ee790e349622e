"""The service ``grpc.health.v1.Health``, which every node that accepts gRPC has."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from ztransport._errors import ShuttingDown, error_reply

if TYPE_CHECKING:
    from ztransport._core.stream import Stream
    from ztransport._ztransport import Message, NodeCore

HEALTH: Final = "grpc.health.v1.Health"
CHECK: Final = f"{HEALTH}/Check"
WATCH: Final = f"{HEALTH}/Watch"

SERVING: Final = b"\x08\x01"
NOT_SERVING: Final = b"\x08\x02"
SERVICE_UNKNOWN: Final = b"\x08\x03"
"""Encoded HealthCheckResponses: their only field is the status."""

INVALID_ARGUMENT: Final = 3
NOT_FOUND: Final = 5

VARINT: Final = 0
LENGTH_DELIMITED: Final = 2
FIXED_BYTES: Final = {1: 8, 5: 4}
"""The wire types of Protocol Buffers; `FIXED_BYTES` has the size of each fixed-width type."""

REQUEST_BYTES_MAX: Final = 4_096
"""The size limit of a health check, because any client may send one and Python parses it."""


def serve(node: NodeCore, statuses: dict[str, bool]) -> None:
    """Serve health checks. A service that is not in ``statuses`` is serving if it has a handler."""

    def status_of(service: str) -> bytes:
        if (is_serving := statuses.get(service)) is None:
            is_serving = node._serves(service and f"{service}/")
            if service and not is_serving:
                return SERVICE_UNKNOWN
            is_serving &= statuses.get("", True)
        return SERVING if is_serving else NOT_SERVING

    def check(message: Message) -> bytes:
        service = _service(message.payload)
        if (status := status_of(service)) == SERVICE_UNKNOWN:
            raise error_reply(NOT_FOUND, f"no handler for the service {service}")
        return status

    async def watch(stream: Stream) -> None:
        service, sent = _service(await anext(stream, b"")), b""
        while True:
            if (status := status_of(service)) != sent:
                await stream.send(sent := status)
            elif (change := node._handlers_changed()) is not None:
                await change
            else:
                raise ShuttingDown("the node is shutting down").passed_on()

    node._handle(CHECK, check, False)
    node._handle_stream(WATCH, watch)


def _service(request: bytes) -> str:
    """Return field 1 of a HealthCheckRequest, skipping unknown fields."""
    service, at = b"", 0
    try:
        while at < len(request) <= REQUEST_BYTES_MAX:
            tag, at = _varint(request, at)
            if tag & 7 == VARINT:
                _, at = _varint(request, at)
            elif tag & 7 == LENGTH_DELIMITED:
                length, start = _varint(request, at)
                at = start + length
                service = request[start:at] if tag >> 3 == 1 else service
            else:
                at += FIXED_BYTES[tag & 7]
    except LookupError:
        at = -1
    if at != len(request):
        raise error_reply(INVALID_ARGUMENT, "the message is not a HealthCheckRequest")
    return service.decode(errors="replace")


def _varint(data: bytes, at: int) -> tuple[int, int]:
    """Decode the varint at ``at``; return it and the position after it. Raises `IndexError`."""
    value = 0
    for index, byte in enumerate(data[at : at + 10]):
        value |= (byte & 0x7F) << 7 * index
        if byte < 0x80:
            return value, at + index + 1
    raise IndexError(at)
