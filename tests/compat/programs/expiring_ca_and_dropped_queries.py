"""Alerts read a CA's expiry and what subscribers still need; an old list and dropped queries stop nothing."""

import time
from pathlib import Path

import trio
import ztransport as zt
from prometheus_client import CollectorRegistry
from ztransport import certs
from ztransport.broker import open_broker
from ztransport.metrics import Collector
from ztransport.pubsub import publish, subscribe
from ztransport.topics import Topics

authority = certs.create_authority("post", days=200)
leaf = authority.issue(["127.0.0.1"])
Path("old.pem").write_bytes(authority.revoke([], days=1 / 86_400))
time.sleep(2)  # That list has now expired.
Path("new.pem").write_bytes(authority.revoke([], days=3))
tls = zt.TLSConfig(
    certificate_chain=leaf.chain_pem,
    private_key=leaf.key_pem,
    crl_paths=["old.pem", "new.pem"],
    client_auth="none",
)
registry = CollectorRegistry()


async def scrape(name, **labels):
    return await trio.to_thread.run_sync(
        registry.get_sample_value, f"ztransport_{name}", {"node": "b", **labels}
    )


async def expect_backlog(count):
    with trio.fail_after(30):
        while await scrape("broker_unacknowledged_messages") != count:
            await trio.sleep(0.1)


async def watch(stream):
    await stream.send(await anext(stream))
    await trio.sleep_forever()


async def current(peer, key):
    stream = await peer.open_stream("watch", timeout=60)
    await stream.send(key)
    stream.finish()
    return await anext(stream)


async def main():
    limits = zt.Limits(streams_max=8)
    async with (
        open_broker(
            "127.0.0.1:0",
            cluster="post",
            node_id="b",
            tls=tls,
            limits=limits,
            drain_timeout=1,
            topics=Topics(None),
        ) as broker,
        zt.open_node(None, cluster="post", node_id="billing", tls=tls, drain_timeout=1) as node,
    ):
        registry.register(Collector(broker.node))
        end = await scrape("ca_expiry_timestamp_seconds", issuer="CN=post")
        assert abs(end - time.time() - 200 * 86_400) < 300

        peer = await node.connect(broker.node.address)
        await expect_backlog(0)
        for order in b"tea", b"milk":
            await publish(peer, "orders", order)
        await expect_backlog(2)
        async with subscribe(peer, "orders") as orders:
            for order in b"tea", b"milk":
                assert (await anext(orders)).payload == order
                orders.acknowledge()
        await expect_backlog(0)

        broker.node.handle_stream("watch", watch)
        for number in range(50):
            assert await current(peer, b"%d" % number) == b"%d" % number


trio.run(main)
