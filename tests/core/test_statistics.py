"""Statistics are plain dataclasses with a compact repr."""

from __future__ import annotations

import copy
import dataclasses
import json

import pytest

import ztransport.sync as zt
from ztransport.statistics import Count, SlowHandler, Traffic


def test_statistics_repr_omits_zero_fields() -> None:
    sent = Traffic(requests=Count(messages=2, bytes=10), pings=1)
    slow = {"orders": SlowHandler(count=1, max_ms=60.5)}
    counted = zt.NodeStatistics(connections=1, sent=sent, slow_handlers=slow)
    shown = (
        "NodeStatistics(connections=1, sent=Traffic(requests=Count(messages=2, bytes=10), pings=1),"
        " slow_handlers={'orders': SlowHandler(count=1, max_ms=60.5)})"
    )
    assert repr(counted) == shown
    assert repr(zt.PeerStatistics()) == "PeerStatistics()"


def test_statistics_are_frozen_dataclasses_that_convert_to_json() -> None:
    with zt.open_node("127.0.0.1:0", cluster="tests", node_id="n", tls=None) as node:
        node.handle("echo", lambda message: message.payload)
        peer = node.connect(node.address)
        peer.request("echo", b"12345")
        counted, of_peer = node.statistics(), peer.statistics()
    assert (counted.dialled, counted.accepted, counted.connections) == (1, 1, 2)
    assert counted.received.requests == of_peer.sent.requests == Count(messages=1, bytes=5)
    assert json.loads(json.dumps(dataclasses.asdict(counted)))["sent"]["replies"]["bytes"] == 5
    assert copy.deepcopy(counted) == counted
    with pytest.raises(dataclasses.FrozenInstanceError):
        counted.turns = 0  # type: ignore[misc]
