"""Subscribers stall, restart and lose their connections at random, while small queues overflow.

Each confirmed message must arrive, or its subscriber must get an error. Declared ones miss none.
"""

import random
from contextlib import AsyncExitStack

import pytest
import trio

import ztransport as zt
from tests.support import roles
from tests.support.links import linked
from tests.support.waiting import until
from ztransport.pubsub import publish, subscribe
from ztransport.topics import Topics

PARTITIONS, FAULTS, HOLD_SECONDS = 2, 12, 0.15
DECLARED, UNDECLARED = ["billing", "shipping"], ["audit", "search"]


class Service:
    """A subscriber whose supervisor restarts it, with a new node each time."""

    def __init__(self, name, link, stores_position):
        self.name, self.link, self._stores_position = name, link, stores_position
        self.run, self.pause, self.downtime = trio.CancelScope(), 0, 0
        self.ends, self.missed, self.errors = [0] * PARTITIONS, 0, 0
        self._is_warned = [False] * PARTITIONS
        """Whether it has had an error since its last new message of each partition."""
        self._position, self.has_begun = None, False

    async def supervise(self):
        while True:
            try:
                with trio.CancelScope() as self.run:
                    await self._read()
            except zt.Rejected:
                self.errors += 1
                self._is_warned = [True] * PARTITIONS
            except ConnectionError:
                await trio.sleep(0.02)
            seconds, self.downtime = self.downtime, 0
            await trio.sleep(seconds)

    async def _read(self):
        async with (
            roles.client(self.link.address, self.name, redial_cap_ms=100) as peer,
            subscribe(peer, "orders", position=self._position) as orders,
        ):
            self.has_begun = True
            async for order in orders:
                seconds, self.pause = self.pause, 0
                await trio.sleep(seconds)
                self._process(order.payload[0], order.offset)
                self._position = order.position if self._stores_position else None
                orders.acknowledge()

    def _process(self, partition, offset):
        if (missed := offset - self.ends[partition]) >= 0:
            assert not missed or self._is_warned[partition], f"{self.name} has missed {missed}"
            self.missed += missed
            self.ends[partition], self._is_warned[partition] = offset + 1, False

    async def suffer(self, fault, seconds):
        if fault == "slow":
            self.pause = seconds
        elif fault == "restart":
            self.downtime = seconds
            self.run.cancel()
        else:
            self.link.stall() if fault == "freeze" else self.link.cut()
            await trio.sleep(seconds)
            self.link.restore()


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
async def test_every_confirmed_message_arrives_or_its_subscriber_gets_an_error(seed, monkeypatch):
    async def produce(partition):
        while not is_over:
            ends[partition] = 1 + await publish(
                shop, "orders", bytes([partition]), partition=partition, timeout=None
            )
            await trio.sleep(0.002)

    async def finish():
        """Publish until each subscriber has the last message, since some may lose theirs."""
        while any(one.ends != ends for one in services):
            for number in range(PARTITIONS):
                message = bytes([number])
                ends[number] = 1 + await publish(shop, "orders", message, partition=number)
            await trio.sleep(0.1)

    monkeypatch.setattr("ztransport.pubsub._client._PAUSE_SECONDS_MAX", 0.02)
    choices, ends, is_over = random.Random(seed), [0] * PARTITIONS, False
    topics = Topics(
        None, partitions=PARTITIONS, queue_messages_max=8, subscribers={"orders": DECLARED}
    )
    async with (
        roles.served(topics, subscriber_hold=HOLD_SECONDS, drain_timeout=0) as (broker, shop),
        roles.gateway(broker.node.address, partitions=PARTITIONS, drain_timeout=0) as gateway,
        AsyncExitStack() as links,
    ):
        services = []
        for name in DECLARED + UNDECLARED:
            link = await links.enter_async_context(
                linked(choices.choice([broker, gateway]).node.address)
            )
            services.append(Service(name, link, stores_position=choices.random() < 0.5))
        async with trio.open_nursery() as supervisors:
            for service in services:
                supervisors.start_soon(service.supervise)
            await until(lambda: all(one.has_begun for one in services))
            await until(lambda: all(one.subscribers_count == len(services) for one in topics))
            async with trio.open_nursery() as load:
                for partition in range(PARTITIONS):
                    load.start_soon(produce, partition)
                for _ in range(FAULTS):
                    fault = choices.choice(["slow", "restart", "freeze", "cut"])
                    seconds = choices.uniform(0, 4 * HOLD_SECONDS)
                    load.start_soon(choices.choice(services).suffer, fault, seconds)
                    await trio.sleep(choices.uniform(0, 2 * HOLD_SECONDS))
                is_over = True
            await finish()
            supervisors.cancel_scope.cancel()
    outcomes = {one.name: (one.missed, one.errors) for one in services}
    print("confirmed:", sum(ends), "missed and errors:", outcomes)
    assert [outcomes[name] for name in DECLARED] == [(0, 0)] * len(DECLARED)
