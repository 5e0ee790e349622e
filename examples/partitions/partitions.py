"""Partitions with leaders: three brokers and a gateway, with gossip and mutual TLS.

docs/guide/partitions.md explains it. Orders are only ever added to a set, so a repeated write or a
second leader does no harm. They live in memory: a restarted broker copies them from the others, so
restart one at a time.

    python partitions.py broker ada|bob|cy ADDRESS
    python partitions.py gateway NAME ADDRESS
    python partitions.py put ORDER...
"""

import signal
import sys
import zlib
from collections.abc import AsyncIterator, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import partial

import trio

import ztransport as zt

BROKERS = ["ada", "bob", "cy"]
PARTITIONS = range(3)
SEEDS = ["127.0.0.1:9001", "127.0.0.1:9002", "127.0.0.1:9003"]
GATEWAY = "127.0.0.1:9000"
NOT_LEADER, NO_QUORUM = 421, 503
TRANSIENT = (zt.Rejected, zt.DeadlineExceeded, zt.ConnectionLost, zt.ShuttingDown)


def tls(name: str) -> zt.TLSConfig:
    return zt.TLSConfig(
        certificate_chain_path=f"pki/{name}.chain.pem",
        private_key_path=f"pki/{name}.key.pem",
        trust=("pki/ca.pem",),
        client_auth="required",
        node_identities={"*": "{node_id}.example"},  # Handlers can trust a peer's node id.
    )


def open_node(name: str, address: str | None = None) -> AbstractAsyncContextManager[zt.Node]:
    return zt.open_node(address, cluster="orders", node_id=name, tls=tls(name))


def partition_of(order: bytes) -> int:
    return zlib.crc32(order) % len(PARTITIONS)


def leader_of(partition: int, ready: set[str]) -> str:
    """Each partition prefers another broker, and then those that follow it."""
    first = partition % len(BROKERS)
    return next(name for name in BROKERS[first:] + BROKERS[:first] if name in ready)


def leads(partition: int, member: zt.Member) -> bool:
    return partition in member.properties.get("leads", b"")


def require_broker(peer: zt.Peer) -> None:
    if peer.node_id not in BROKERS:
        raise zt.NotAuthorized("only brokers replicate: use put")


class Broker:
    """Leads some partitions, and keeps a copy of all."""

    followers: zt.Group

    def __init__(self, node: zt.Node) -> None:
        self.node, self.name = node, node.node_id
        self.orders: set[bytes] = set()
        self.led: list[int] = []
        node.handle("put", self.put)
        node.handle("append", self.append)
        node.handle_stream("snapshot", self.snapshot)

    async def put(self, message: zt.Message) -> bytes:
        """Confirm an order once a follower has it too, which makes two brokers of three."""
        if partition_of(message.payload) not in self.led:
            raise zt.Rejected(NOT_LEADER, "not the leader: try again")
        self.orders.add(message.payload)
        try:
            await self.followers.request_all("append", message.payload, quorum=1)
        except zt.QuorumMissed:
            raise zt.Rejected(NO_QUORUM, "no follower has the order: try again") from None
        return self.name.encode()

    def append(self, message: zt.Message) -> None:
        require_broker(message.peer)
        self.orders.add(message.payload)

    async def snapshot(self, stream: zt.Stream) -> None:
        require_broker(stream.peer)
        await stream.send_many(list(self.orders))

    def is_other_broker(self, member: zt.Member) -> bool:
        return member.name in BROKERS and member.name != self.name

    async def catch_up(self, cluster: zt.Cluster) -> None:
        """Copy the orders of every other broker, because each may have missed some."""
        await cluster.converged()
        while True:
            try:
                # The group of followers may not have connected to all of them yet.
                for member in filter(self.is_other_broker, cluster.members):
                    await self.copy_from(member)
            except (ConnectionError, zt.HandshakeTimeout, zt.ShuttingDown):
                await trio.sleep(0.2)  # A broker that has crashed is a member for a while.
            else:
                return

    async def copy_from(self, member: zt.Member) -> None:
        peer = await self.node.connect(member.address, pooled=False)
        async with peer, peer.open_stream("snapshot") as orders:
            async for order in orders:
                self.orders.add(order)

    def elect(self, cluster: zt.Cluster) -> None:
        """Advertise what this broker leads. Only brokers that have caught up have that property."""
        ready = {member.name for member in cluster.members if "leads" in member.properties}
        self.led = [one for one in PARTITIONS if leader_of(one, ready | {self.name}) == self.name]
        if cluster.own.properties.get("leads") != bytes(self.led):
            cluster.update_properties({"leads": bytes(self.led)})

    async def keep_electing(self, cluster: zt.Cluster) -> None:
        self.elect(cluster)
        async for _ in cluster.events():
            self.elect(cluster)


@asynccontextmanager
async def open_broker(
    name: str, address: str, seeds: Sequence[str], settings: zt.ClusterSettings | None = None
) -> AsyncIterator[Broker]:
    """Run a broker. At the end it leaves first, so that another leads while it drains."""
    key = await trio.Path("cluster.key").read_bytes()
    async with open_node(name, address) as node:
        broker = Broker(node)
        async with (
            zt.open_cluster(node, seeds=seeds, key=key, settings=settings) as cluster,
            trio.open_nursery() as nursery,
        ):
            # An awaited group closes with its node, so handlers can use it during the drain.
            broker.followers = await zt.open_group(node, cluster, where=broker.is_other_broker)
            await broker.catch_up(cluster)
            nursery.start_soon(broker.keep_electing, cluster)
            yield broker
            nursery.cancel_scope.cancel()


class Gateway:
    """Sends each order to the leader of its partition."""

    def __init__(self, node: zt.Node) -> None:
        self.node = node
        self.leaders: list[zt.Group] = []
        self.is_ready = trio.Event()
        node.handle("put", self.put)

    async def follow(self, cluster: zt.Cluster) -> None:
        for partition in PARTITIONS:
            leader = await zt.open_group(self.node, cluster, where=partial(leads, partition))
            self.leaders.append(leader)
        self.is_ready.set()

    async def put(self, message: zt.Message) -> bytes:
        """Retry until the caller's timeout cancels this handler."""
        await self.is_ready.wait()
        leader = self.leaders[partition_of(message.payload)]
        while True:
            try:  # A long attempt would stay with a frozen leader.
                return await leader.request("put", message.payload, timeout=2)
            except TRANSIENT:
                await trio.sleep(0.05)


@asynccontextmanager
async def open_gateway(
    name: str, address: str, seeds: Sequence[str], settings: zt.ClusterSettings | None = None
) -> AsyncIterator[Gateway]:
    """Run a gateway. At the end it drains first, so that its last calls find a new leader."""
    key = await trio.Path("cluster.key").read_bytes()
    async with open_node(name, address) as node:
        gateway = Gateway(node)
        async with zt.open_cluster(node, seeds=seeds, key=key, settings=settings) as cluster:
            await gateway.follow(cluster)
            try:
                yield gateway
            finally:
                with trio.CancelScope(shield=True):
                    await node.drain(15)


async def serve(server: AbstractAsyncContextManager[object]) -> None:
    async with server:
        with trio.open_signal_receiver(signal.SIGTERM, signal.SIGINT) as signals:
            print("ready", flush=True)
            await anext(signals)


async def put(*orders: str) -> None:
    async with open_node("shop") as node:
        gateway = await node.connect(GATEWAY, wait=30)
        for order in orders:
            leader = await gateway.request("put", order.encode(), timeout=30)
            print(order, "is confirmed by", leader.decode())


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["broker", name, address] if name in BROKERS:
            trio.run(serve, open_broker(name, address, SEEDS))
        case ["gateway", name, address]:
            trio.run(serve, open_gateway(name, address, SEEDS))
        case ["put", *orders]:
            trio.run(put, *orders)
        case _:
            sys.exit(__doc__)
