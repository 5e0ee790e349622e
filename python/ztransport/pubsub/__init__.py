"""A client for `ztransport.broker`, directly or through a gateway, under Trio and asyncio.

::

    await publish(gateway, "orders", b"tea")

    async with subscribe(gateway, "orders") as orders:
        async for order in orders:
            print(order.offset, order.payload)
"""

from ztransport.pubsub._client import Delivery, Subscriber, publish, subscribe

__all__ = ["Delivery", "Subscriber", "publish", "subscribe"]
