"""A handler that raises, blocks or returns an invalid reply harms only its own caller."""

from __future__ import annotations

import time
from typing import Any

import pytest
import trio

import ztransport as zt

CLUSTER = "tests"
BUDGET_MS = 1
LIVENESS_MS = 100
BLOCK_S = 3 * LIVENESS_MS / 1e3
CALLS = 64
LIMITS = zt.Limits(
    message_bytes_max=64 << 10,
    liveness_timeout_ms=LIVENESS_MS,
    ping_interval_ms=LIVENESS_MS // 4,
)


def _open(address: str | None, node_id: str, **options: Any) -> Any:
    options = {"limits": LIMITS, **options}
    return zt.open_node(address, cluster=CLUSTER, node_id=node_id, tls=None, **options)


def _block(_: Any) -> bytes:
    # Stands for a CPU-bound handler that never yields to the event loop.
    end = time.monotonic() + BLOCK_S
    while time.monotonic() < end:
        pass
    return b""


def _raise(_: Any) -> bytes:
    raise RuntimeError("what the caller must not read")


async def _request_into(peer: Any, subject: str, replies: list[bytes]) -> None:
    replies.append(await peer.request(subject, b"x", timeout=None))


@pytest.mark.slow
async def test_a_blocking_handler_is_reported_as_slow_and_causes_no_disconnect() -> None:
    async with (
        _open("127.0.0.1:0", "server", handler_budget_ms=BUDGET_MS) as server,
        _open(None, "caller") as caller,
        _open(None, "bystander") as bystander,
    ):
        iterations: dict[str, int] = {}

        def echo(message: Any) -> bytes:
            iterations["echo"] = server.statistics().turns
            return bytes(message.payload)

        def block(message: Any) -> bytes:
            _block(message)
            iterations["block"] = server.statistics().turns
            return b""

        server.handle("echo", echo)
        server.handle("block", block)
        blocked = await caller.connect(server.address)
        others = [await bystander.connect(server.address, pooled=False) for _ in range(2)]
        replies: list[bytes] = []
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_request_into, blocked, "block", replies)
            for number in range(CALLS):
                nursery.start_soon(_request_into, others[number % 2], "echo", replies)
        assert sorted(replies) == [b""] + [b"x"] * CALLS
        # All echo requests have arrived while the handler blocked the event loop, so the server
        # answers them right afterwards. A loop iteration ends after 2 ms, so a busy machine may
        # need a few.
        assert iterations["echo"] - iterations["block"] <= CALLS // 8
        counted = server.statistics()
        assert counted.slow_handlers["block"].count == 1
        assert counted.slow_handlers["block"].max_ms >= BLOCK_S * 1e3
        assert counted.closed == {}
        assert [peer.statistics().redials for peer in (blocked, *others)] == [0, 0, 0]


@pytest.mark.parametrize(
    ("handler", "expected"),
    [
        (_raise, zt.HandlerFailure),
        (lambda _: object(), zt.HandlerFailure),
        (lambda _: "text", zt.HandlerFailure),
        (lambda _: bytes(LIMITS.message_bytes_max + 1), zt.LimitExceeded),
    ],
)
async def test_a_faulty_handler_fails_only_its_own_call(
    handler: Any, expected: type[zt.Error]
) -> None:
    limits = zt.Limits(message_bytes_max=LIMITS.message_bytes_max)  # Liveness is not under test.
    async with (
        _open("127.0.0.1:0", "server", limits=limits) as server,
        _open(None, "caller", limits=limits) as caller,
    ):
        server.handle("wrong", handler)
        server.handle("largest", lambda _: bytes(LIMITS.message_bytes_max))
        peer = await caller.connect(server.address)
        other = await caller.connect(server.address, pooled=False)
        with pytest.raises(expected) as raised:
            await peer.request("wrong", b"")
        assert type(raised.value) is expected
        assert "must not read" not in str(raised.value)
        for one in (peer, other):
            assert len(await one.request("largest", b"")) == LIMITS.message_bytes_max
        assert server.statistics().closed == {}
