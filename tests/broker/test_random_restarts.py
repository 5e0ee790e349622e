"""Brokers restart and crash at random, while running subscribers stall and lose connections.

In each round, a subscriber gets every confirmed message, or else an error or a call of ``on_gap``.
"""

import itertools
import random
from contextlib import AsyncExitStack, suppress

import pytest
import trio

import ztransport as zt
from tests.support import roles
from tests.support.links import linked
from tests.support.waiting import until
from ztransport.pubsub import publish, subscribe
from ztransport.testing import crash
from ztransport.topics import Topics

PARTITIONS, ROUNDS = 4, 6
DECLARED, UNDECLARED = ["billing", "shipping"], ["audit", "search"]
REDIAL = zt.Limits(redial_cap_ms=50, stream_window_count=64)


class Server:
    """A broker in memory that starts again, with empty queues, whenever it has stopped."""

    def __init__(self, link):
        self.link, self.broker, self._stop = link, None, trio.CancelScope()

    async def run(self):
        while True:
            declared = {"orders": DECLARED}
            topics = Topics(
                None, partitions=PARTITIONS, queue_messages_max=256, subscribers=declared
            )
            with suppress(zt.Closed):
                async with roles.broker(topics, drain_timeout=0.15) as self.broker:
                    self.link.server = self.broker.node.address
                    with trio.CancelScope() as self._stop:
                        await trio.sleep_forever()

    async def suffer(self, fault):
        old = self.broker
        if fault == "crash":
            crash(old.node)
        self._stop.cancel()
        await until(lambda: self.broker is not old)


class Service:
    """A subscriber that keeps running, and reads on after an error."""

    def __init__(self, name, link, has_on_gap):
        self.name, self.link, self.pause = name, link, 0
        self.received, self.reports = set(), 0
        self._on_gap = self._report if has_on_gap else None

    def _report(self, _):
        self.reports += 1

    async def run(self, task_status):
        async with (
            roles.client(self.link.address, self.name, redial_cap_ms=50) as peer,
            subscribe(peer, "orders", on_gap=self._on_gap) as orders,
        ):
            task_status.started()
            while True:
                try:
                    order = await anext(orders)
                except zt.Rejected as error:
                    self._report(error)
                    continue
                seconds, self.pause = self.pause, 0
                await trio.sleep(seconds)
                self.received.add(int(order.payload))
                orders.acknowledge()

    async def suffer(self, fault, seconds):
        if fault == "slow":
            self.pause = seconds
        else:
            self.link.stall() if fault == "freeze" else self.link.cut()
            await trio.sleep(seconds)
            self.link.restore()


class Shop:
    def __init__(self, peer):
        self._peer, self._numbers, self.confirmed = peer, itertools.count(), set()

    async def order(self, partition):
        """Publish until a message is confirmed, and return its number."""
        for number in self._numbers:
            with suppress(ConnectionError, zt.ShuttingDown):
                await publish(self._peer, "orders", b"%d" % number, partition=partition)
                self.confirmed.add(number)
                return number
        raise AssertionError

    async def keep_ordering(self, partition):
        while True:
            await self.order(partition)
            await trio.sleep(0.001)


async def play_round(choices, shop, servers, services):
    async with trio.open_nursery() as load:
        for partition in [*range(PARTITIONS)] * 8:
            load.start_soon(shop.keep_ordering, partition)
        async with trio.open_nursery() as faults:
            for service in choices.sample(services, 2):
                fault = choices.choice(["slow", "freeze", "cut"])
                faults.start_soon(service.suffer, fault, choices.uniform(0, 0.6))
            await trio.sleep(choices.uniform(0, 0.3))
            await choices.choice(servers).suffer(choices.choice(["restart", "crash"]))
        load.cancel_scope.cancel()
    last = {await shop.order(partition) for partition in range(PARTITIONS)}
    await until(lambda: all(last <= service.received for service in services))


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
async def test_no_running_subscriber_misses_a_message_without_a_report(seed, monkeypatch):
    monkeypatch.setattr("ztransport.pubsub._client._PAUSE_SECONDS_MAX", 0.02)
    choices = random.Random(seed)
    async with AsyncExitStack() as stack:
        enter = stack.enter_async_context
        servers = [Server(await enter(linked())) for _ in range(2)]
        brokers = await enter(trio.open_nursery())
        stack.callback(brokers.cancel_scope.cancel)
        for server in servers:
            brokers.start_soon(server.run)
        await until(lambda: all(server.link.server for server in servers))
        addresses = [server.link.address for server in servers]
        settings = {"partitions": PARTITIONS, "drain_timeout": 0, "limits": REDIAL}
        address = (await enter(roles.gateway(*addresses, **settings))).node.address
        shop = Shop(await enter(roles.client(address, "shop")))
        services = [
            Service(name, await enter(linked(address)), has_on_gap=number % 2)
            for number, name in enumerate(DECLARED + UNDECLARED)
        ]
        readers = await enter(trio.open_nursery())
        stack.callback(readers.cancel_scope.cancel)
        for service in services:
            await readers.start(service.run)
        for _ in range(ROUNDS):
            await play_round(choices, shop, servers, services)
            for service in services:
                missed, reports = len(shop.confirmed - service.received), service.reports
                print(f"{service.name}: {len(shop.confirmed)} confirmed, {missed=}, {reports=}")
                assert reports or not missed
                service.reports = 0
            shop.confirmed.clear()
