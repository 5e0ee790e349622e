"""Concurrent publishes keep their order through restarts, failovers and changes of layout."""

import itertools
import random
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial

import pytest
import trio

import ztransport as zt
from tests.support import broker_parts, roles
from tests.support.links import linked
from tests.support.waiting import until
from ztransport.broker import open_broker
from ztransport.gateway import Gateway, open_brokers
from ztransport.gateway._server import RELAYS_MAX
from ztransport.pubsub import publish
from ztransport.topics import Topics, partition_of

LIMITS = zt.Limits(request_window_count=64, redial_base_ms=2, redial_cap_ms=10)


class Site:
    """Servers behind links. The brokers record what they confirm in shared queues, in order."""

    def __init__(self, nursery, links, rng):
        self.queues, self._nursery, self._rng = [[] for _ in range(12)], nursery, rng
        self.brokers, self.gateways, self._stops = links[:3], links[3:], {}

    async def replace(self, link):
        """Start a server at a link, and let its predecessor stop gracefully."""
        if link in self.brokers:
            opening = self._recording_broker()
        else:
            addresses = [one.address for one in self.brokers[: self._rng.randint(1, 3)]]
            opening = roles.gateway(*addresses, partitions=12, limits=LIMITS)
        earlier = self._stops.get(link, trio.Event())
        link.server, self._stops[link] = await self._nursery.start(self._serve, opening)
        earlier.set()

    @asynccontextmanager
    async def _recording_broker(self):
        def record(message):
            reply = broker_parts.serve_publish(broker, message)
            self.queues[partition_of(message.metadata, 12)].append(message.payload)
            return reply

        async with roles.broker(Topics(None, partitions=12), limits=LIMITS) as broker:
            broker.node.handle("publish", record)
            yield broker

    async def _serve(self, opening, task_status):
        async with opening as server:
            task_status.started((server.node.address, stop := trio.Event()))
            await stop.wait()

    async def disturb(self):
        link = self._rng.choice([*self.brokers, *self.gateways])
        if self._rng.random() < 0.3:
            link.cut()
            link.restore()
        else:
            await self.replace(link)


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, 3, 19])
@pytest.mark.parametrize(("gateways", "clients"), [(1, 1), (2, 1), (1, 6)])
async def test_no_message_is_reordered_or_queued_twice(seed, gateways, clients, monkeypatch):
    async def send(client):
        payload = b"%d %05d" % (client, next(numbers))
        try:
            await publish(servers[client], "t", payload, key=rng.choice("aaaabcde"), timeout=None)
            confirmed.add(payload)
        except zt.Error as error:
            errors.append(error)

    def have_ended(count):
        return len(confirmed) + len(errors) >= count

    monkeypatch.setattr("ztransport._group.pool.PROBE_SECONDS", 3_600)
    rng, numbers, confirmed, errors, servers = random.Random(seed), itertools.count(), set(), [], []
    async with AsyncExitStack() as stack:
        enter = stack.enter_async_context
        links = [await enter(linked()) for _ in range(3 + gateways)]
        site = Site(nursery := await enter(trio.open_nursery()), links, random.Random(seed))
        for link in links:
            await site.replace(link)
        addresses = [one.address for one in site.gateways]
        for _ in range(clients):
            node = await enter(zt.open_node(None, cluster=roles.CLUSTER, node_id="shop", tls=None))
            opening = zt.open_group(node, addresses) if gateways > 1 else node.connect(*addresses)
            servers.append(await opening)
        for wave in range(6):
            for number in range(600):
                nursery.start_soon(send, number % clients)
            await until(partial(have_ended, 400 * wave + 1))
            await site.disturb()
        await until(partial(have_ended, 3_600))
        nursery.cancel_scope.cancel()
    queues = site.queues
    queued = list(itertools.chain(*queues))
    assert len(queued) == len(set(queued))
    assert confirmed <= set(queued)
    assert len(confirmed) > 1_800
    assert not any(one.retry_safe for one in errors)
    for queue, client in itertools.product(queues, range(clients)):
        own = [one for one in queue if one in confirmed and one.startswith(b"%d" % client)]
        assert own == sorted(own)


@pytest.mark.slow
@pytest.mark.parametrize("hops", [0, 1, 2])
async def test_large_and_small_messages_keep_their_order(hops):
    async def send():
        number, size = next(sizes)
        offsets[number] = await publish(peer, "t", bytes(size))

    sizes, offsets = enumerate([1 << 20, 65_537, 65_536, 100_000, 1] * 20), [None] * 100
    async with AsyncExitStack() as stack:
        server = await stack.enter_async_context(roles.broker())
        for _ in range(hops):
            server = await stack.enter_async_context(roles.gateway(server.node.address))
        peer = await stack.enter_async_context(roles.client(server.node.address))
        async with trio.open_nursery() as nursery:
            for _ in offsets:
                nursery.start_soon(send)
    assert offsets == list(range(100))


@pytest.mark.slow
@pytest.mark.parametrize("is_lost", [False, True])
async def test_a_gateways_queue_overtakes_no_message_on_its_former_connection(is_lost, tmp_path):
    async def send(number):
        with suppress(zt.ConnectionLost):
            offsets[number] = await publish(peer, "t", bytes(60_000), timeout=None)

    def has_forwarded(count):
        return gateway.node.peers[0].statistics().requests_running == count

    open_node = partial(zt.open_node, cluster=roles.CLUSTER, node_id="gateway", tls=None)
    offsets, aging = {}, zt.Limits(connection_age_max_ms=0 if is_lost else 300, redial_cap_ms=100)
    async with (
        roles.broker(limits=LIMITS) as broker,
        linked(broker.node.address) as slow,
        linked(slow.address, tmp_path / "s") as switch,
        # Only the connection to the broker ages. If the client's were replaced too, its lane would
        # wait for the calls that this test stalls.
        open_brokers([switch.address], 1, partial(open_node, limits=aging)) as brokers,
        open_node(roles.LOOPBACK) as node,
        roles.client(node.address) as peer,
        trio.open_nursery() as nursery,
    ):
        gateway = Gateway(node, brokers, RELAYS_MAX)
        switch.server = None  # The connection gets no successor yet.
        await send(0)
        slow.stall()
        onward, count = gateway.brokers.peers[0], 0
        while not onward.statistics().pending_calls:
            nursery.start_soon(send, count := count + 1)
            await until(partial(has_forwarded, count))
        switch.server = broker.node.address
        if is_lost:
            switch.cut()
            switch.restore()
        await until(lambda: not has_forwarded(count))
        if not is_lost:
            slow.restore()
    assert count in offsets
    assert is_lost or len(offsets) == count + 1
    assert [offsets[number] for number in sorted(offsets)] == list(range(len(offsets)))


@pytest.mark.slow
async def test_a_restarted_broker_on_a_unix_socket_gets_messages_without_refusals(tmp_path):
    address = f"unix:{tmp_path}/b"
    broker = partial(open_broker, address, cluster=roles.CLUSTER, node_id="broker", tls=None)
    async with (
        roles.gateway(address, limits=LIMITS) as gateway,
        roles.client(gateway.node.address) as peer,
    ):
        for _ in range(2):
            async with broker(topics=Topics(None)) as opened:
                await until(lambda: opened.node.statistics().received.requests.messages)  # layout
                await publish(peer, "t", b"")
                faults = peer.statistics().received.faults.messages
                assert [await publish(peer, "t", b"") for _ in range(5)] == [1, 2, 3, 4, 5]
                assert peer.statistics().received.faults.messages == faults


async def test_publishes_to_the_peer_of_a_key_share_its_lanes():
    async with roles.broker() as broker, roles.client(broker.node.address) as peer:
        group = await zt.open_group(peer._dialler(), [broker.node.address])
        await until(lambda: group.peers)
        assert [await publish(group.peer_for(key), "t", b"") for key in "abc"] == [0, 1, 2]
        assert group.peers[broker.node.address]._lanes is not None
