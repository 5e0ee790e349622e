"""A subscriber that stores its position. docs/guide/gateway.md runs it."""

import signal

import trio

import ztransport as zt
from ztransport.pubsub import publish, subscribe


def on_gap(missed: int | None) -> None:
    print("missed parcels:", missed or "perhaps some")


async def ship(node: zt.Node) -> None:
    stored = trio.Path("position")
    position = await stored.read_bytes() if await stored.exists() else None
    gateway = await node.connect("127.0.0.1:9000", wait=30)
    await publish(gateway, "parcels", b"parcel")
    async with subscribe(gateway, "parcels", position=position, on_gap=on_gap) as parcels:
        async for parcel in parcels:
            try:
                print(parcel.payload.decode())
            except ValueError as error:
                print("skipped a parcel:", error)
            with trio.CancelScope(shield=True):
                await stored.write_bytes(parcel.position)
            parcels.acknowledge()


async def main() -> None:
    with trio.open_signal_receiver(signal.SIGTERM, signal.SIGINT) as signals:
        async with (
            zt.open_node(None, cluster="demo", node_id="shipping", tls=None) as node,
            trio.open_nursery() as nursery,
        ):
            nursery.start_soon(ship, node)
            await anext(signals)
            nursery.cancel_scope.cancel()


trio.run(main)
