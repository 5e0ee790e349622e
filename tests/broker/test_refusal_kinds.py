"""Refusals are decoded from their texts, which Rust and released nodes write too."""

import pytest

import ztransport as zt
from tests.support import tree
from ztransport._broker import lane_wire
from ztransport._broker.refusals import Kind, kind

FROM_RUST = [
    (
        "py/src/errors.rs",
        zt.Overloaded("too much is queued for the peer: the limit {name} is reached"),
        Kind.ENGINE_QUEUE_FULL,
    ),
    ("proto/src/connection/stream.rs", zt.LimitExceeded("streams_max"), Kind.TOO_MANY_STREAMS),
    (
        "engine/src/calls/waiting.rs",
        zt.ConnectFailed("the gateway's broker is unreachable"),
        Kind.UNREACHABLE,
    ),
    (
        "engine/src/calls/waiting.rs",
        zt.ConnectFailed("the gateway's broker is unreachable, so the lane is closed"),
        Kind.LANE_CLOSED,
    ),
    ("py/src/dispatch/turn.rs", zt.NoHandler("no handler for {subject}"), Kind.LANE_NOT_OPEN),
    (
        "engine/src/calls/forwarding.rs",
        zt.NoHandler("{} is not open: the next hop has reconnected"),
        Kind.LANE_NOT_OPEN,
    ),
]


@pytest.mark.parametrize(("file", "error", "expected"), FROM_RUST)
def test_the_texts_that_rust_writes_have_their_kinds(file, error, expected):
    assert f'"{error.text}"' in tree.text_of(f"rust/{file}")
    lane = lane_wire.subject(4, 2, 1)
    error = type(error)(error.text.format(lane, subject=lane, name="pending_calls_max"))
    assert kind(error) is expected


@pytest.mark.parametrize(
    ("cls", "text", "expected"),
    [
        (zt.Overloaded, "the queue is full: publish again later", Kind.QUEUE_FULL),
        (zt.Overloaded, "the broker did not accept the stream in time", Kind.BROKER_SILENT),
        (zt.ShuttingDown, "the gateway is stopping: use another", Kind.GATEWAY_STOPPING),
        (zt.NoHandler, "zt/publish/4/2/1 is not open", Kind.LANE_NOT_OPEN),
    ],
)
def test_a_released_servers_text_has_its_kind_only_with_its_class(cls, text, expected):
    assert kind(cls(text)) is expected
    assert kind(cls("busy")) is None
    assert kind(zt.Rejected(1, text)) is None
