"""The cluster's broker: ztransport's own, with the handler of the workload `cluster-json`."""

from __future__ import annotations

import argparse
import json
from typing import Any

import trio

import ztransport as zt
from ztransport import serving
from ztransport.broker import open_broker

__all__ = ["LIMITS", "handle"]

SUBJECT = "order"
LIMITS: dict[str, Any] = {
    "request_window_count": 65_536,
    "handshakes_max": 8_192,
    "handshakes_per_source_max": 8_192,
}
"""The raised limits of every benchmark server. One load generator simulates many clients, so the
default limits for one client would make its requests queue.
"""


async def handle(message: zt.Message) -> bytes:
    """Parse an order, yield to the event loop once as a call to a database would, and reply."""
    order = json.loads(message.payload)
    await trio.lowlevel.checkpoint()
    return json.dumps({**order, "count": sum(one["count"] for one in order["items"])}).encode()


async def _serve(options: argparse.Namespace) -> None:
    async with open_broker(
        options.listen,
        cluster=options.cluster,
        node_id="broker",
        tls=serving.tls_of(options),
        limits=zt.Limits(**LIMITS),
    ) as broker:
        broker.node.handle("echo", lambda message: message.payload)
        broker.node.handle(SUBJECT, handle)
        await serving.ended(broker.node.address, with_stdin=options.end_with_stdin)


if __name__ == "__main__":
    serving.run(_serve, serving.options("broker", "Run the broker of a benchmark."), None)
