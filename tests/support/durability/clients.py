"""Async and blocking clients, which enter each message in a ledger."""

import itertools
import threading
import time
from collections import defaultdict
from contextlib import suppress

import trio

import ztransport as zt
import ztransport.pubsub.sync
import ztransport.sync
from tests.support import roles
from tests.support.durability.site import PARTITIONS
from ztransport import pubsub

TOPIC = "orders"
LAST = b"last"
SIZES = (*[40] * 46, 300, 300, 20_000)
PAUSE_SECONDS = 0.02
SETTINGS = {"cluster": roles.CLUSTER, "tls": None, "limits": zt.Limits(redial_cap_ms=100)}


class Ledger:
    """What became of each message. A message's id is its partition and a unique number."""

    def __init__(self):
        self.confirmed = {}
        """The offset of each confirmed message; `None` if a stream has published it."""
        self.refused = set()
        """The messages whose publisher got an error that is safe to retry."""
        self.confirmed_counts = [0] * PARTITIONS
        self.received = defaultdict(list)
        """For each subscriber, the ids and offsets in the order of their arrival."""
        self.gaps = []
        self.is_over = threading.Event()
        self._numbers = itertools.count()

    def new_message(self, partition):
        number = next(self._numbers)
        return (partition, number), _payload(partition, number)

    def confirm(self, message, offset):
        self.confirmed[message] = offset
        self.confirmed_counts[message[0]] += 1

    def fail(self, message, error):
        if error.retry_safe:
            self.refused.add(message)

    def receive(self, name, delivery):
        """Enter a delivery. Return whether it is the last one of its partition."""
        if delivery.payload == LAST:
            return True
        partition, number = map(int, delivery.payload.split()[:2])
        assert delivery.payload == _payload(partition, number)
        self.received[name].append(((partition, number), delivery.offset))
        return False

    def faults(self):
        """Count what must never happen."""
        found = dict.fromkeys(["lost", "repeated", "reordered", "moved", "refused but stored"], 0)
        for deliveries in self.received.values():
            offsets = dict(deliveries)
            found["lost"] += len(self.confirmed.keys() - offsets.keys())
            found["repeated"] += len(deliveries) - len(offsets)
            found["refused but stored"] += len(self.refused & offsets.keys())
            ends = [0] * PARTITIONS
            for message, offset in deliveries:
                found["reordered"] += offset < ends[message[0]]
                found["moved"] += self.confirmed.get(message) not in (offset, None)
                ends[message[0]] = offset + 1
        return found | {"gaps": len(self.gaps)}


def _payload(partition, number):
    return (b"%d %d " % (partition, number)).ljust(SIZES[number % len(SIZES)], b"%d" % (number % 7))


async def publish_async(ledger, gateways):
    """Publish to each partition, with two calls in flight and with bursts on a stream."""
    async with (
        zt.open_node(None, node_id="shop", **SETTINGS) as node,
        zt.open_group(node, gateways) as group,
        trio.open_nursery() as tasks,
    ):
        for partition in range(PARTITIONS):
            tasks.start_soon(_publish_bursts, ledger, group, partition)
            for _ in range(2):
                tasks.start_soon(_publish_each, ledger, group, partition)


async def _publish_each(ledger, group, partition):
    while not ledger.is_over.is_set():
        message, payload = ledger.new_message(partition)
        try:
            offset = await pubsub.publish(group, TOPIC, payload, partition=partition)
            ledger.confirm(message, offset)
        except zt.Error as error:
            ledger.fail(message, error)
        await trio.sleep(PAUSE_SECONDS)


async def _publish_bursts(ledger, group, partition):
    metadata = {"partition": b"%d" % partition}
    while not ledger.is_over.is_set():
        messages, payloads = zip(*(ledger.new_message(partition) for _ in range(8)), strict=True)
        with suppress(zt.Error):
            async with await group.open_stream("publish", TOPIC.encode(), metadata=metadata) as out:
                with suppress(zt.Error):
                    await out.send_many(list(payloads))
                    await out.acknowledged(len(payloads))
                for message in messages[: out.acknowledged_count]:
                    ledger.confirm(message, None)
        await trio.sleep(5 * PAUSE_SECONDS)


def publish_blocking(ledger, gateway):
    with ztransport.sync.open_node(None, node_id="till", **SETTINGS) as node:
        peer = node.connect(gateway)
        for partition in itertools.cycle(range(PARTITIONS)):
            if ledger.is_over.is_set():
                return
            message, payload = ledger.new_message(partition)
            try:
                offset = pubsub.sync.publish(peer, TOPIC, payload, partition=partition)
                ledger.confirm(message, offset)
            except zt.Error as error:
                ledger.fail(message, error)
            time.sleep(PAUSE_SECONDS / PARTITIONS)


async def publish_last(brokers):
    """Append the message at which subscribers stop to each partition."""
    for partition in range(PARTITIONS):
        async with roles.client(brokers[partition % len(brokers)], "closer") as peer:
            await pubsub.publish(peer, TOPIC, LAST, partition=partition, timeout=None)


async def subscribe_async(ledger, gateways, name, **options):
    ledger.received[name], left = [], PARTITIONS
    async with (
        zt.open_node(None, node_id=name, **SETTINGS) as node,
        zt.open_group(node, gateways) as group,
        pubsub.subscribe(group, TOPIC, on_gap=ledger.gaps.append, **options) as orders,
    ):
        while left:
            left -= ledger.receive(name, await anext(orders))
            orders.acknowledge()


def subscribe_blocking(ledger, gateway, name):
    ledger.received[name], left = [], PARTITIONS
    with (
        ztransport.sync.open_node(None, node_id=name, **SETTINGS) as node,
        pubsub.sync.subscribe(node.connect(gateway), TOPIC, on_gap=ledger.gaps.append) as orders,
    ):
        while left:
            left -= ledger.receive(name, next(orders))
            orders.acknowledge()
