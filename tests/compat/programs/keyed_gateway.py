"""A gateway forwards by key with `Group.peer_for` to the members that are brokers, and exports their count."""

import os

import trio
from prometheus_client import CollectorRegistry

import ztransport as zt
import ztransport.sync
from ztransport.metrics import Collector

KEY = os.urandom(32)
JOBS = [b"job-%d" % number for number in range(40)]


def node_named(name):
    return zt.open_node("127.0.0.1:0", cluster="jobs", node_id=name, tls=None)


async def broker(name, seed, stop, task_status):
    async with node_named(name) as node:
        node.handle("put", lambda job: name.encode())
        async with zt.open_cluster(node, seeds=[seed], key=KEY, properties={"role": "broker"}):
            task_status.started(node.address)
            await stop.wait()


def blocking_owner(address):
    with (
        ztransport.sync.open_node(None, cluster="jobs", node_id="script", tls=None) as node,
        ztransport.sync.open_group(node, [address]) as group,
    ):
        group.request("put", b"", timeout=60)
        return group.peer_for("tea").request("put", b"", timeout=60)


async def until(condition):
    with trio.fail_after(60):
        while not condition():
            await trio.sleep(0.05)


async def main():
    stops = {"ada": trio.Event(), "bob": trio.Event()}
    async with (
        node_named("gate") as gate,
        zt.open_cluster(gate, key=KEY) as cluster,
        zt.open_group(gate, cluster, where=lambda member: "role" in member.properties) as brokers,
        node_named("shop") as shop,
        trio.open_nursery() as nursery,
    ):
        try:
            brokers.peer_for("tea")
            raise AssertionError("a peer without a broker")
        except zt.ConnectFailed:
            pass
        ada, _ = [
            await nursery.start(broker, name, gate.address, stop) for name, stop in stops.items()
        ]
        await until(lambda: len(brokers.peers) == 2)
        gate.handle("put", lambda job: job.forward(brokers.peer_for(job.payload)))
        front = await shop.connect(gate.address)
        owners = [await front.request("put", job, timeout=60) for job in JOBS]
        assert set(owners) == {b"ada", b"bob"}
        assert owners == [await brokers.request("put", b"", key=job, timeout=60) for job in JOBS]
        assert owners == [brokers.peer_for(job.decode()).node_id.encode() for job in JOBS]
        assert await trio.to_thread.run_sync(blocking_owner, ada) == b"ada"

        stops["bob"].set()
        await until(lambda: len(cluster.members) == 2 and len(brokers.peers) == 1)
        assert {await front.request("put", job, timeout=60) for job in JOBS} == {b"ada"}

        registry = CollectorRegistry()
        registry.register(Collector(gate))

        def metric(name, **labels):
            return registry.get_sample_value(f"ztransport_{name}", {"node": "gate", **labels})

        await until(
            lambda: (
                metric("members", state="alive") == 2
                and metric("member_events_total", kind="left") == 1
            )
        )
        assert metric("member_events_total", kind="joined") == 2
        assert (
            metric("key_rotation_running")
            == metric("key_rotation_laggards")
            == metric("key_rotations_total")
            == 0
        )
        assert None not in (metric("key_epoch"), metric("member_health"))
        stops["ada"].set()


trio.run(main)
