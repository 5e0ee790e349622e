"""The command `ztransport gateway`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from ztransport import serving
from ztransport.gateway import RELAYS_MAX, WAITING_MAX, open_gateway

if TYPE_CHECKING:
    import argparse
    from collections.abc import Sequence


async def _serve(arguments: argparse.Namespace) -> None:
    async with open_gateway(
        arguments.listen,
        brokers=arguments.broker,
        cluster=arguments.cluster,
        node_id=arguments.node_id,
        tls=serving.tls_of(arguments),
        partitions=arguments.partitions,
        waiting_max=arguments.waiting_max,
        relays_max=arguments.relays_max,
        drain_timeout=arguments.drain_timeout,
    ) as gateway:
        await serving.ended(
            gateway.node.address,
            with_stdin=arguments.end_with_stdin,
            brokers=gateway.brokers.described(),
        )


def main(arguments: Sequence[str] | None = None) -> None:
    """Run a gateway until it is told to end.

    The line that says where it listens has ``brokers`` too, as `Brokers.described` gives them.
    """
    parser = serving.options("ztransport gateway", "Pass requests and streams on to brokers.")
    parser.add_argument("--broker", action="append", required=True, help="host:port; repeatable")
    parser.add_argument("--partitions", type=int, default=1, help="of the brokers' topics")
    parser.add_argument("--waiting-max", type=int, default=WAITING_MAX, help="requests per broker")
    parser.add_argument("--relays-max", type=int, default=RELAYS_MAX, help="streams")
    serving.run(_serve, parser, arguments)
