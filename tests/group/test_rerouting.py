"""A forwarded one-way message that was never sent goes to the next peer of its key."""

from contextlib import AsyncExitStack, ExitStack, asynccontextmanager

import pytest

import ztransport as zt
import ztransport.sync
from tests.support.backends import every_backend, open_node
from tests.support.blocking import connected
from tests.support.waiting import block_until, until
from ztransport._group import rerouting

NARROW = zt.Limits(subject_window_count=256)
KEYS = [b"%d" % number for number in range(8)]
SENT = [b"%s %03d" % (key, number) for number in range(100) for key in KEYS]


def key_of(payload):
    return payload.split()[0]


@asynccontextmanager
async def stalled(backend, count, choose=lambda group, key: group.peer_for(key)):
    """Yield a router, its group and its replicas, which read nothing, once all is forwarded."""
    async with AsyncExitStack() as stack:
        enter = stack.enter_async_context
        nodes = [
            await enter(open_node(backend, limits=NARROW, drain_timeout=0)) for _ in range(count)
        ]
        unread = {node: node.subscribe("event", buffer_bytes_max=0) for node in nodes}
        router = await enter(open_node(backend, drain_timeout=0))
        group = await zt.open_group(router, [node.address for node in nodes])
        await until(lambda: len(group.peers) == count)
        forwarded = []
        router.handle(
            "event",
            lambda each: forwarded.append(each.forward(choose(group, key_of(each.payload)))),
        )
        sender = await enter(open_node(backend, None, drain_timeout=0))
        await (await sender.connect(router.address)).send_many("event", SENT)
        await until(lambda: len(forwarded) == len(SENT))
        yield router, group, unread


async def collect(subscription, got):
    async for message in subscription:
        got.append(message.payload)


@every_backend
@pytest.mark.parametrize("ending", ["drain", "crash"])
async def test_unsent_messages_go_to_the_next_peer_of_their_keys_in_order(backend, ending):
    async with stalled(backend, 3) as (router, group, unread), backend.tasks() as tasks:
        owners = [group.peer_for(key).address for key in KEYS]
        gone = max(unread, key=lambda node: owners.count(node.address))
        # A crash would lose the messages that are still on the wire.
        await until(lambda: gone._unread() == NARROW.subject_window_count)
        if ending == "drain":
            tasks.start(lambda: gone.drain(3_600))
        else:
            gone._break_connections()
            gone.stop_listening()
        await until(lambda: len(group.peers) == 2)
        got = {node.address: [] for node in unread}
        for node, subscription in unread.items():
            tasks.start(lambda each=subscription, to=got[node.address]: collect(each, to))
        await until(lambda: sum(map(len, got.values())) == len(SENT))
        assert sorted(payload for each in got.values() for payload in each) == sorted(SENT)
        assert len(got.pop(gone.address)) == NARROW.subject_window_count
        for address, payloads in got.items():
            assert {group.peer_for(key_of(each)).address for each in payloads} <= {address}
            assert sorted(payloads, key=key_of) == sorted(payloads)
        assert router.statistics().undelivered == 0
        for subscription in unread.values():
            subscription.close()


@every_backend
async def test_unsent_messages_wait_for_the_only_replica_to_restart(backend):
    async with stalled(backend, 1) as (router, group, unread):
        [(node, subscription)] = unread.items()
        await until(lambda: subscription.buffered_bytes)
        await node.aclose()
        await until(lambda: not group.peers)
        async with open_node(backend, node.address) as successor:
            events, rest = successor.subscribe("event"), SENT[NARROW.subject_window_count :]
            assert [(await anext(events)).payload for _ in rest] == rest
        assert router.statistics().undelivered == 0


@every_backend
@pytest.mark.parametrize("cause", ["timeout", "close", "drain"])
async def test_unsent_messages_without_a_peer_are_counted(backend, cause, monkeypatch, caplog):
    monkeypatch.setattr(rerouting, "REQUEST_TIMEOUT_SECONDS", 0 if cause == "timeout" else 3_600)
    async with stalled(backend, 1) as (router, group, unread):
        [(node, subscription)] = unread.items()
        await until(lambda: subscription.buffered_bytes)
        await node.aclose()
        await until(lambda: not group.peers)
        if cause == "close":
            await group.aclose()
        elif cause == "drain":
            assert not await router.drain(3_600)
        lost = len(SENT) - NARROW.subject_window_count
        await until(lambda: f"{lost} forwarded one-way messages" in caplog.text)
        assert router.statistics().undelivered == lost


@every_backend
async def test_a_message_for_a_named_peer_goes_to_no_other(backend):
    def first(group, key):
        group.peer_for(key)
        return group.peers[min(group.peers)]

    async with stalled(backend, 2, first) as (router, _, unread):
        named, other = sorted(unread, key=lambda node: node.address)
        await until(lambda: unread[named].buffered_bytes)
        await named.aclose()
        await until(lambda: router.statistics().undelivered)
        assert unread[other].buffered_bytes == 0


def test_a_thread_forwards_to_the_next_peer_if_its_choice_has_ended_meanwhile():
    with ExitStack() as stack:
        (router, sender), *replicas = [stack.enter_context(connected()) for _ in range(4)]
        nodes = {node.address: node for node, _ in replicas}
        unread = {address: node.subscribe("event") for address, node in nodes.items()}
        group = ztransport.sync.open_group(router, list(nodes))
        block_until(lambda: len(group.peers) == 3)
        gone = group.peer_for(b"0").address
        keys = [key for key in map(b"%d".__mod__, range(60)) if group.peer_for(key).address == gone]
        chosen = {key: group.peer_for(key) for key in keys}
        nodes[gone].close()
        block_until(lambda: len(group.peers) == 2)
        router.handle("event", lambda message: message.forward(chosen[message.payload]))
        for key in keys:
            sender.send("event", key)
            assert next(unread[group.peer_for(key).address]).payload == key


@every_backend
async def test_an_unsent_message_is_not_dropped_at_the_deadline_of_an_older_one(
    backend, monkeypatch
):
    monkeypatch.setattr(rerouting, "REQUEST_TIMEOUT_SECONDS", 3_600)
    async with AsyncExitStack() as stack:
        enter = stack.enter_async_context
        node, router, sender = [await enter(open_node(backend, drain_timeout=0)) for _ in range(3)]
        group = await zt.open_group(router, [node.address])
        await until(lambda: group.peers)
        chosen, peer = group.peer_for("key"), await sender.connect(router.address)
        await node.aclose()
        await until(lambda: not group.peers)
        forwarded, readings, skipped = [], [], 0
        router.handle("event", lambda each: forwarded.append(each.forward(chosen)))
        clock = group._pool.now
        monkeypatch.setattr(group._pool, "now", lambda: readings.append(0) or clock() + skipped)
        for payload in (b"older", b"newer"):
            forwarded.clear()
            await peer.send("event", payload)
            await until(lambda: forwarded)
            readings.clear()
            await until(lambda: len(readings) > 10)
            skipped += 2_000
        await until(lambda: router.statistics().undelivered)
        assert router.statistics().undelivered == 1
        async with open_node(backend, node.address, drain_timeout=0) as successor:
            assert (await anext(successor.subscribe("event"))).payload == b"newer"
