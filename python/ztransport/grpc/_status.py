"""The status codes of gRPC."""

from __future__ import annotations

import enum

from ztransport._base.public import public
from ztransport._ztransport import grpc_status


@public("ztransport.grpc")
class Status(enum.IntEnum):
    """The gRPC status codes of a failed call (https://grpc.io/docs/guides/status-codes/).

    A handler chooses one with ``raise Rejected(Status.NOT_FOUND, "no such order")``. Clients act on
    the code: many retry calls that ended with ``UNAVAILABLE``.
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
        """Return the status that a client gets when a handler raises ``error`` as its own."""
        return cls(grpc_status(error))
