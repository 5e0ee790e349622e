"""A client for `ztransport.broker`, directly or through a gateway, under Trio and asyncio.

::

    await publish(gateway, "orders", b"tea")

    async with subscribe(gateway, "orders") as orders:
        async for order in orders:
            print(order.offset, order.payload)
            orders.acknowledge()

`ztransport.pubsub.sync` has the same names for blocking code.
"""

from ztransport.pubsub._client import publish, subscribe
from ztransport.pubsub._delivery import Delivery
from ztransport.pubsub._subscriber import Subscriber

__all__ = ["Delivery", "Subscriber", "publish", "subscribe"]
