"""A broker: it handles requests, stores published messages, and pushes them to subscribers.

The topics are in `ztransport.topics`, and a client is in `ztransport.pubsub`. Usage::

    topics = Topics("/var/lib/orders")
    async with open_broker(address, cluster="c", node_id="b1", tls=tls, topics=topics) as broker:
        broker.node.handle("orders.count", lambda message: b"%d" % len(orders))
        await trio.sleep_forever()

:doc:`/reference/broker` has its rules, and :doc:`/internals/wire-formats` its subjects.
"""

from typing import Final

from ztransport._broker import wire
from ztransport.broker._server import Broker, main, open_broker

__all__ = ["OFFSET", "Broker", "main", "open_broker"]

OFFSET: Final = wire.OFFSET
"""The wire format of an offset."""
