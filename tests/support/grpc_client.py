"""A blocking grpcio client for tests."""

from __future__ import annotations

from typing import Any

import grpc
import pytest

from tests.support.waiting import HANG_SECONDS
from ztransport.config import ServedProtocol

BOTH: tuple[ServedProtocol, ...] = ("zt/1", "grpc")

TIMEOUT_S = float(HANG_SECONDS)


class Client:
    """A grpcio channel whose calls send and return raw bytes."""

    def __init__(self, address: str, credentials: grpc.ChannelCredentials | None = None) -> None:
        options = [("grpc.max_receive_message_length", 8 << 20)]
        self.channel: Any = (
            grpc.secure_channel(address, credentials, options)
            if credentials
            else grpc.insecure_channel(address, options)
        )

    def call(self, method: str, message: bytes = b"", **choices: Any) -> bytes:
        choices.setdefault("timeout", TIMEOUT_S)
        reply: bytes = self.channel.unary_unary(f"/{method}")(message, **choices)
        return reply

    def refusal(
        self, method: str, message: bytes = b"", **choices: Any
    ) -> tuple[grpc.StatusCode, str]:
        """Make a call that must fail, and return its status code and message."""
        with pytest.raises(grpc.RpcError) as raised:
            self.call(method, message, **choices)
        return raised.value.code(), raised.value.details() or ""

    def converse(self, method: str, *messages: bytes) -> list[bytes]:
        """Send messages on a bidirectional stream, and return the server's messages."""
        call = self.channel.stream_stream(f"/{method}")
        return list(call(iter(messages), timeout=TIMEOUT_S))
