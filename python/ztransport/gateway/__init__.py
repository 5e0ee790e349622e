"""A gateway that routes the requests and streams of clients to brokers.

Usage::

    async with open_gateway(
        "0.0.0.0:9000", brokers=["b1:9000", "b2:9000"], cluster="c", node_id="gateway", tls=tls
    ):
        await trio.sleep_forever()

It forwards requests and streams on any subject to the broker of their partition. Deadlines,
cancellations, acknowledgements and flow control work from end to end, so a gateway's crash loses
nothing that was acknowledged. Each client's streams have a separate connection to the broker, so a
stalled client blocks no other.

:doc:`/reference/broker` describes its limits, and what happens while a broker is unreachable.
"""

from ztransport.gateway._server import Brokers, Gateway, main, open_brokers, open_gateway

__all__ = ["Brokers", "Gateway", "main", "open_brokers", "open_gateway"]
