"""The ready-made gateway, in front of the broker of the contender under Trio."""

from collections.abc import Callable

import trio

from comparisons.contenders.protocol import Config
from comparisons.contenders.zt_face import settings
from ztransport.gateway import open_gateway
from ztransport_bench.host.processes import port_of


def serve(config: Config, ready: Callable[[int], None]) -> None:
    """Forward to the broker at `Config.port` until the process is ended."""
    trio.run(_serve, config, ready)


async def _serve(config: Config, ready: Callable[[int], None]) -> None:
    own = settings(config, is_server=True) | {"node_id": "gateway"}
    async with open_gateway(brokers=[f"{config.host}:{config.port}"], **own) as gateway:
        ready(port_of(gateway.node.address))
        await trio.sleep_forever()
