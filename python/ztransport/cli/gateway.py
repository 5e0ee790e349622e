"""The command `ztransport gateway`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from ztransport.cli._command import run_with_settings
from ztransport.cli._node import NODE_COMMON, node_table
from ztransport.cli._server import BROKERS, SERVER, serve, server_arguments
from ztransport.cli._settings import Setting, Settings, under
from ztransport.cli._values import COUNT, NAME
from ztransport.cli._workers import WORKERS
from ztransport.gateway import open_gateway
from ztransport.gateway._server import RELAYS_MAX, WAITING_MAX

GATEWAY: Final = under(
    "Brokers",
    *BROKERS,
    Setting(
        "waiting_max",
        COUNT,
        "Maximum number of requests that may wait for one broker.",
        WAITING_MAX,
    ),
    Setting("relays_max", COUNT, "Maximum number of streams forwarded at once.", RELAYS_MAX),
    Setting(
        "gateway",
        NAME,
        "Let another gateway in front of this one subscribe on behalf of other nodes. Give its "
        "node id or a pattern. Without this option, every peer may subscribe on behalf of other "
        "nodes. But if you give --node-identity, only the gateways that you list here have that "
        "right.",
        many=True,
        field="gateways",
    ),
)

_COMMON: Final = {*NODE_COMMON, "listen", "client_auth", "broker", "partitions"}


async def _gateway(settings: Settings) -> None:
    """Forward requests and streams to brokers."""
    async with open_gateway(**settings.fields(GATEWAY), **server_arguments(settings)) as gateway:
        await serve(settings, gateway.node, brokers=gateway.brokers.described())


def main(arguments: Sequence[str] | None = None) -> None:
    """Run a gateway until it is stopped."""
    table = (*SERVER, WORKERS, *GATEWAY, *node_table("gateway"))
    run_with_settings("gateway", _gateway, table, arguments, "gateway", common=_COMMON)
