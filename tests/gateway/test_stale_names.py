"""A gateway leaves the broker to which a stale name has led it, once the name is right."""

import itertools
import socket
from contextlib import AsyncExitStack, asynccontextmanager

import pytest
import trio

from tests.support import roles
from tests.support.links import linked
from tests.support.waiting import until
from ztransport.gateway import _names
from ztransport.pubsub import publish, subscribe
from ztransport.topics import Topics

pytestmark = pytest.mark.slow

MOVED = "and now leads to"


class Site(trio.abc.HostnameResolver):
    """Two brokers. A link stands for an IP address, and `records` for DNS."""

    def __init__(self):
        self.topics = [Topics(None, partitions=2) for _ in range(2)]
        self.records, self.lookups = {}, []

    async def getaddrinfo(self, host, *_):
        self.lookups.append((name := host.decode(), trio.current_time()))
        ip, _, port = self.records[name].address.partition(":")
        return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (ip, int(port)))]

    async def getnameinfo(self, sockaddr, flags):
        raise NotImplementedError

    def move(self, link, number):
        """Give an address to a broker."""
        link.cut()
        link.server = self.brokers[number].node.address
        link.restore()

    def queued(self, number):
        return self.topics[number].partition(b"t", {"partition": b"1"}).read(0, 1 << 20)

    async def publish_until_at(self, peer, number):
        """Publish to partition 1, until a message reaches this broker."""
        for payload in map(b"%d".__mod__, itertools.count(len(self.queued(0) + self.queued(1)))):
            await publish(peer, "t", payload, partition=1)
            if payload in self.queued(number):
                return
            await trio.sleep(0.02)


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch):
    monkeypatch.setattr(_names, "PAUSE_SECONDS_MIN", 0.05)


@asynccontextmanager
async def deployed(node_ids=("b0", "b1"), leads=(0, 1)):
    trio.socket.set_custom_hostname_resolver(site := Site())
    async with AsyncExitStack() as stack:
        enter = stack.enter_async_context
        site.brokers = [
            await enter(roles.broker(topics, node_id=node_id, drain_timeout=0))
            for topics, node_id in zip(site.topics, node_ids, strict=True)
        ]
        site.links = [await enter(linked(broker.node.address)) for broker in site.brokers]
        site.records = {f"b{name}.test": site.links[link] for name, link in enumerate(leads)}
        site.gateway = await enter(roles.gateway("b0.test:1", "b1.test:1", partitions=2))
        yield site, await enter(roles.client(site.gateway.node.address))


@pytest.mark.parametrize("node_ids", [("b0", "b1"), ("broker", "broker")])
async def test_a_gateway_that_starts_under_a_stale_name_follows_it(node_ids, caplog):
    async with deployed(node_ids, leads=(0, 0)) as (site, peer):
        await site.publish_until_at(peer, 0)
        site.records["b1.test"] = site.links[1]
        await site.publish_until_at(peer, 1)
        assert caplog.text.count(MOVED) == 1


async def test_a_gateway_follows_the_names_of_brokers_that_have_swapped_addresses(caplog):
    async with deployed() as (site, peer):
        await site.publish_until_at(peer, 1)
        site.move(site.links[0], 1)
        site.move(site.links[1], 0)
        await until(lambda: site.gateway.brokers.peers[1].node_id == "b0")
        site.records = {"b0.test": site.links[1], "b1.test": site.links[0]}
        await until(lambda: "b1.test:1 has led to 'b0', and now leads to 'b1'" in caplog.text)
        await site.publish_until_at(peer, 1)


async def test_a_subscriber_moves_with_its_gateway_and_gets_a_gap():
    gaps = []
    async with (
        deployed(leads=(0, 0)) as (site, peer),
        subscribe(peer, "t", partition=1, on_gap=gaps.append) as messages,
    ):
        site.records["b1.test"] = site.links[1]
        async with roles.client(site.brokers[1].node.address, "feeder") as feeder:
            await publish(feeder, "t", b"tea", partition=1)
        assert (await anext(messages)).payload == b"tea"
    assert gaps == [None]


async def test_a_name_that_leads_to_another_broker_for_good_is_dialled_ever_more_rarely(caplog):
    async with deployed(leads=(0, 0)) as (site, peer):
        await until(lambda: sum(name == "b1.test" for name, _ in site.lookups) > 5)
        times = [time for name, time in site.lookups if name == "b1.test"]
        for number, (before, after) in enumerate(itertools.pairwise(times)):
            assert after - before >= _names.PAUSE_SECONDS_MIN * 2**number
        await site.publish_until_at(peer, 0)
        assert MOVED not in caplog.text


@pytest.mark.parametrize("node_ids", [("b0", "b1"), ("broker", "broker")])
async def test_names_that_never_crossed_are_not_dialled_again(node_ids):
    async with deployed(node_ids) as (site, peer):
        await site.publish_until_at(peer, 1)
        await trio.sleep(1)
        assert len(site.lookups) == 2


async def test_a_name_that_takes_over_a_freed_node_id_is_not_dialled_again():
    async with deployed() as (site, peer), roles.broker(node_id="b2", drain_timeout=0) as third:
        await site.publish_until_at(peer, 1)
        site.brokers.append(third)
        site.move(site.links[0], 2)
        await until(lambda: site.gateway.brokers.peers[0].node_id == "b2")
        await trio.sleep(_names._SETTLE_SECONDS)
        site.move(site.links[1], 0)
        await until(lambda: site.gateway.brokers.peers[1].node_id == "b0")
        count = len(site.lookups)
        await trio.sleep(20 * _names.PAUSE_SECONDS_MIN)
        assert len(site.lookups) == count
