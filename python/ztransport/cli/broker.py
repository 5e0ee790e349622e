"""The command `ztransport broker`."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING

from ztransport import serving
from ztransport.broker import CREDIT_TIMEOUT_SECONDS, open_broker
from ztransport.topics import Topics

if TYPE_CHECKING:
    import argparse
    from collections.abc import Sequence


async def _serve(arguments: argparse.Namespace) -> None:
    topics = Topics(
        partitions=arguments.partitions,
        topics_max=arguments.topics_max,
        queue_messages_max=arguments.queue_messages_max,
        queue_bytes_max=arguments.queue_bytes_max,
    )
    async with open_broker(
        arguments.listen,
        cluster=arguments.cluster,
        node_id=arguments.node_id,
        tls=serving.tls_of(arguments),
        topics=topics,
        credit_timeout=arguments.credit_timeout,
        drain_timeout=arguments.drain_timeout,
    ) as broker:
        broker.node.handle("echo", lambda message: message.payload)
        await serving.ended(broker.node.address, with_stdin=arguments.end_with_stdin)
    if left := sum(map(len, topics)):
        sys.stderr.write(f"ztransport broker: nobody took {left} messages; they are lost now\n")


def main(arguments: Sequence[str] | None = None) -> None:
    """Run a broker that also answers ``echo``, until it is told to end."""
    parser = serving.options("ztransport broker", "Queue and push messages, and answer requests.")
    parser.add_argument("--partitions", type=int, default=1, help="of each topic")
    parser.add_argument("--topics-max", type=int, default=256)
    parser.add_argument("--queue-messages-max", type=int, default=131_072, help="per partition")
    parser.add_argument("--queue-bytes-max", type=int, default=64 << 20, help="per partition")
    parser.add_argument("--credit-timeout", type=float, default=CREDIT_TIMEOUT_SECONDS, help="s")
    serving.run(_serve, parser, arguments)
