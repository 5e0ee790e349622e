"""Alerts read a broker's backlog, absent subscribers, disagreeing gateways and a revocation list's expiry."""

import time
from pathlib import Path

import trio
import ztransport as zt
from prometheus_client import CollectorRegistry
from ztransport import certs
from ztransport.broker import open_broker
from ztransport.gateway import open_gateway
from ztransport.metrics import Collector
from ztransport.pubsub import publish, subscribe
from ztransport.topics import Topics

authority = certs.create_authority("post")
leaf = authority.issue(["127.0.0.1"])
Path("crl.pem").write_bytes(authority.revoke([], days=3))
tls = zt.TLSConfig(
    certificate_chain=leaf.chain_pem,
    private_key=leaf.key_pem,
    crl_paths=["crl.pem"],
    client_auth="none",
)
registry = CollectorRegistry()


async def scrape(name, **labels):
    return await trio.to_thread.run_sync(
        registry.get_sample_value, f"ztransport_{name}", {"node": "b", **labels}
    )


async def expect(**gauges):
    deadline = trio.current_time() + 30
    while (found := {name: await scrape(f"broker_{name}") for name in gauges}) != gauges:
        assert trio.current_time() < deadline, found
        await trio.sleep(0.1)


async def main():
    async with (
        open_broker(
            "127.0.0.1:0", cluster="post", node_id="b", tls=tls, topics=Topics("store")
        ) as broker,
        zt.open_node(None, cluster="post", node_id="billing", tls=tls) as node,
    ):
        registry.register(Collector(broker.node))
        await expect(
            queued_messages=0,
            queued_bytes=0,
            topics=0,
            absent_subscribers=0,
            disagreeing_gateways=0,
        )
        end = await scrape("revocation_list_expiry_timestamp_seconds", issuer="CN=post")
        assert abs(end - time.time() - 3 * 86_400) < 300

        peer = await node.connect(broker.node.address)
        async with subscribe(peer, "orders"):
            pass
        for order in b"tea", b"milk":
            await publish(peer, "orders", order)
        await expect(queued_messages=2, queued_bytes=7, topics=1, absent_subscribers=1)
        async with subscribe(peer, "orders") as orders:
            for offset in range(2):
                assert (await anext(orders)).offset == offset
                orders.acknowledge()
            await orders.unsubscribe()
        await expect(queued_messages=0, queued_bytes=0, absent_subscribers=0)
        assert await scrape("broker_places_lost_total", reason="memory") == 0

        brokers = [broker.node.address]
        async with open_gateway(
            "127.0.0.1:0", brokers=brokers, partitions=2, cluster="post", node_id="g", tls=tls
        ):
            await expect(disagreeing_gateways=1)
        await expect(disagreeing_gateways=0)


trio.run(main)
