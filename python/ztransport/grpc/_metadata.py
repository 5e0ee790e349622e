"""Converts call metadata between grpcio's representation and a node's."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple, TypeAlias

import grpc

from ztransport._core.stream import Stream
from ztransport._ztransport import Message

Pairs: TypeAlias = Iterable[tuple[str, str | bytes]]

DROPPED: Final = frozenset(
    {
        "accept-encoding",
        "connection",
        "content-length",
        "content-type",
        "grpc-accept-encoding",
        "grpc-encoding",
        "grpc-message",
        "grpc-status",
        "grpc-timeout",
        "keep-alive",
        "proxy-connection",
        "te",
        "transfer-encoding",
        "upgrade",
    }
)
"""Reserved headers, dropped from servicers' metadata: grpcio allows them, a node does not."""


class Metadatum(NamedTuple):
    """One pair of metadata."""

    key: str
    value: str | bytes


class CallDetails(NamedTuple):
    """The ``grpc.HandlerCallDetails`` that interceptors and generic handlers receive."""

    method: str
    invocation_metadata: tuple[Metadatum, ...]


grpc.HandlerCallDetails.register(CallDetails)


def received(call: Message | Stream) -> tuple[Metadatum, ...]:
    """Return a client's metadata; values are bytes where the key ends in ``-bin``."""
    return tuple(
        Metadatum(key, value if key.endswith("-bin") else value.decode(errors="replace"))
        for key, value in call.metadata_pairs
    )


def pairs(metadata: Pairs | None) -> tuple[tuple[str, str | bytes], ...]:
    """Return a snapshot of pairs, of a dictionary or of ``grpc.aio.Metadata``."""
    is_dictionary = isinstance(metadata, Mapping) and not isinstance(metadata, grpc.aio.Metadata)
    return tuple(metadata.items() if is_dictionary else metadata or ())  # type: ignore[union-attr]


def encoded(metadata: Pairs) -> list[tuple[str, bytes]]:
    """Convert a servicer's metadata to pairs with bytes values, without reserved headers."""
    found = ((_text(key), value) for key, value in pairs(metadata))
    return [
        (key, value.encode() if isinstance(value, str) else value)
        for key, value in found
        if key.lower() not in DROPPED
    ]


def _text(key: str | bytes) -> str:
    return key.decode() if isinstance(key, bytes) else key
