"""What gRPC clients expect of a node beside its methods: status codes and a health check."""

from __future__ import annotations

import enum
from typing import TYPE_CHECKING, Final

from ztransport._errors import Rejected, ShuttingDown
from ztransport._ztransport import grpc_status

if TYPE_CHECKING:
    from ztransport._core.stream import Stream
    from ztransport._ztransport import Message, NodeCore

HEALTH: Final = "grpc.health.v1.Health"
_SERVING: Final = b"\x08\x01"
"""A HealthCheckResponse whose only field, the status, is SERVING."""
_SERVICE_UNKNOWN: Final = b"\x08\x03"


class Status(enum.IntEnum):
    """How a call may fail (https://grpc.io/docs/guides/status-codes/).

    A handler chooses one with ``raise Rejected(Status.NOT_FOUND, "no such order")``. Clients act on
    the code: many repeat calls that ended with ``UNAVAILABLE``.
    """

    CANCELLED = 1
    UNKNOWN = 2
    INVALID_ARGUMENT = 3
    DEADLINE_EXCEEDED = 4
    NOT_FOUND = 5
    ALREADY_EXISTS = 6
    PERMISSION_DENIED = 7
    RESOURCE_EXHAUSTED = 8
    FAILED_PRECONDITION = 9
    ABORTED = 10
    OUT_OF_RANGE = 11
    UNIMPLEMENTED = 12
    INTERNAL = 13
    UNAVAILABLE = 14
    DATA_LOSS = 15
    UNAUTHENTICATED = 16

    @classmethod
    def of(cls, error: BaseException) -> Status:
        """Return what a client gets when a handler raises ``error``."""
        return cls(grpc_status(error))


def serve_health(node: NodeCore) -> None:
    """Serve ``grpc.health.v1.Health``: a service is there if it has a handler."""

    def is_served(service: str) -> bool:
        return not service or node._serves(f"{service}/")

    def check(message: Message) -> bytes:
        service = _service(message.payload)
        if not is_served(service):
            raise Rejected(Status.NOT_FOUND, f"no handler for the service {service}")
        return _SERVING

    async def watch(stream: Stream) -> None:
        service, told = _service(await anext(stream, b"")), b""
        while True:
            status = _SERVING if is_served(service) else _SERVICE_UNKNOWN
            if status != told:
                await stream.send(status)
                told = status
            elif (change := node._handlers_changed()) is not None:
                await change
            else:
                raise ShuttingDown("the node takes nothing new")

    node._handle(f"{HEALTH}/Check", check, False)
    node._handle_stream(f"{HEALTH}/Watch", watch)


def _service(request: bytes) -> str:
    """Read the only field of a HealthCheckRequest, a name of less than 128 bytes."""
    if not request:
        return ""
    if len(request) < 2 or request[0] != 0x0A or request[1] != len(request) - 2:
        raise Rejected(Status.INVALID_ARGUMENT, "this is no HealthCheckRequest")
    return request[2:].decode(errors="replace")
