"""A forwarded message that was never sent goes to the next peer of its key."""

import weakref
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager

import pytest

import ztransport as zt
import ztransport.sync
from tests.support.backends import every_backend, open_node
from tests.support.blocking import connected
from tests.support.replicas import replicas
from tests.support.waiting import block_until, until
from ztransport._group import rerouting
from ztransport._group.pool import Pool, pools_of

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
@pytest.mark.parametrize("cause", ["timeout", "close", "drain's timeout"])
async def test_unsent_messages_without_a_peer_are_counted(backend, cause, monkeypatch, caplog):
    monkeypatch.setattr(rerouting, "REQUEST_TIMEOUT_SECONDS", 0 if cause == "timeout" else 3_600)
    async with stalled(backend, 1) as (router, group, unread):
        [(node, subscription)] = unread.items()
        await until(lambda: subscription.buffered_bytes)
        await node.aclose()
        await until(lambda: not group.peers)
        if cause == "close":
            await group.aclose()
        elif cause == "drain's timeout":
            assert not await router.drain(0)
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
        (router, sender), *stores = [stack.enter_context(connected()) for _ in range(4)]
        nodes = {node.address: node for node, _ in stores}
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
    monkeypatch.setattr(rerouting, "_EXPIRY_SECONDS", 0.005)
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


@asynccontextmanager
async def without_a_store(backend):
    """Yield a router whose only store is down, that address, a caller, and a log of forwards."""
    async with open_node(backend) as store:
        address = store.address
    async with (
        open_node(backend, drain_timeout=0) as router,
        open_node(backend, None, drain_timeout=0) as client,
    ):
        group, routed = await zt.open_group(router, [address]), []
        router.handle("event", lambda each: routed.append(each.forward(group.peer_for("key"))))
        yield router, address, await client.connect(router.address), routed


@every_backend
@pytest.mark.parametrize("is_draining", [False, True])
async def test_messages_wait_in_order_until_a_peer_is_connected(backend, is_draining, monkeypatch):
    monkeypatch.setattr(rerouting, "REQUEST_TIMEOUT_SECONDS", 3_600)
    async with (
        without_a_store(backend) as (router, address, peer, routed),
        backend.tasks() as tasks,
    ):
        await peer.send_many("event", KEYS, metadata={"customer": b"7"})
        await until(lambda: len(routed) == len(KEYS))
        if is_draining:
            tasks.start(lambda: router.drain(3_600))
            await peer._closes_within(0.05)
        async with open_node(backend, address, drain_timeout=0) as store:
            events = store.subscribe("event")
            got = [await anext(events) for _ in KEYS]
        assert [(each.payload, each.metadata) for each in got] == [
            (key, {"customer": b"7"}) for key in KEYS
        ]
        assert router.statistics().undelivered == 0


@every_backend
async def test_failed_dials_and_a_closing_group_scan_no_stranded_message(backend, monkeypatch):
    for name in ("REQUEST_TIMEOUT_SECONDS", "_EXPIRY_SECONDS"):
        monkeypatch.setattr(rerouting, name, 3_600)
    scans, dials, scan, dial = [], [], zt.Node._stranded_keys, Pool._dial
    monkeypatch.setattr(zt.Node, "_stranded_keys", lambda *both: scans.append(0) or scan(*both))
    monkeypatch.setattr(Pool, "_dial", lambda *both: dials.append(0) or dial(*both))
    monkeypatch.setattr(Pool, "_pause", lambda pool, *_: pool.sleep(0.005))
    async with without_a_store(backend) as (router, address, peer, routed):
        await peer.send_many("event", KEYS)
        await until(lambda: len(routed) == len(KEYS) and scans)
        [pool], seen = pools_of(router), len(dials)
        wakeups, wait = [], pool.wait
        pool.wait = lambda on, *rest: wakeups.append(on is pool.changed) or wait(on, *rest)
        await until(lambda: len(dials) > seen + 10)
        assert pool._is_busy()
        assert len(scans) == 1
        assert sum(wakeups) <= 1
        async with open_node(backend, address, drain_timeout=0) as store:
            events = store.subscribe("event")
            assert [(await anext(events)).payload for _ in KEYS] == KEYS


@every_backend
async def test_a_request_waits_until_a_peer_is_connected(backend, monkeypatch):
    monkeypatch.setattr(rerouting, "REQUEST_TIMEOUT_SECONDS", 3_600)
    replies = []
    async with without_a_store(backend) as (_, address, peer, routed), backend.tasks() as tasks:

        async def call():
            replies.append(await peer.request("event", b"tea", timeout=None))

        tasks.start(call)
        await until(lambda: routed)
        async with open_node(backend, address) as store:
            store.handle("event", lambda message: message.payload.upper())
            await until(lambda: replies)
    assert replies == [b"TEA"]


@every_backend
async def test_a_request_without_a_peer_fails_as_retry_safe_and_names_no_address(
    backend, monkeypatch
):
    monkeypatch.setattr(rerouting, "REQUEST_TIMEOUT_SECONDS", 0)
    async with without_a_store(backend) as (_, address, peer, _):
        with pytest.raises(zt.ConnectionLost, match="no next hop") as raised:
            await peer.request("event", b"tea")
    assert raised.value.retry_safe
    assert address not in str(raised.value)


def test_a_threads_messages_and_requests_wait_until_a_peer_is_connected(monkeypatch):
    monkeypatch.setattr(rerouting, "REQUEST_TIMEOUT_SECONDS", 3_600)
    with connected() as (store, _):
        address, cluster = store.address, store.cluster
    with connected() as (router, sender), ThreadPoolExecutor() as threads:
        group, routed = ztransport.sync.open_group(router, [address]), []
        router.handle("event", lambda each: routed.append(each.forward(group.peer_for("key"))))
        with pytest.raises(zt.ConnectFailed, match=address):
            group.peer_for("key").request("event", b"")
        sender.send("event", b"sent")
        reply = threads.submit(sender.request, "event", b"asked", timeout=None)
        block_until(lambda: len(routed) == 2)
        with ztransport.sync.open_node(address, cluster=cluster, node_id="s", tls=None) as store:
            got = []
            store.handle("event", lambda message: got.append(message.payload) or b"done")
            assert reply.result() == b"done"
            block_until(lambda: len(got) == 2)
    assert sorted(got) == [b"asked", b"sent"]


@every_backend
async def test_each_chosen_peer_keeps_its_own_key(backend):
    async with replicas(backend) as (group, *nodes), open_node(backend, None) as client:
        unread = {node.address: node.subscribe("event") for node in nodes}
        gone = nodes[0]
        chosen = {key: group.peer_for(key) for key in map(b"%d".__mod__, range(60))}
        keys = [key for key, peer in chosen.items() if peer.address == gone.address]
        await gone.aclose()
        await until(lambda: len(group.peers) == 2)
        async with open_node(backend) as front:
            front.handle("event", lambda message: message.forward(chosen[message.payload]))
            peer = await client.connect(front.address)
            for key in keys:
                await peer.send("event", key)
                assert (await anext(unread[group.peer_for(key).address])).payload == key


@every_backend
async def test_a_chosen_peer_serves_as_the_peer_itself(backend):
    async with replicas(backend, "a") as (group, node):
        chosen, peer = group.peer_for("key"), group.peers[node.address]
        assert isinstance(chosen, zt.Peer)
        assert chosen == peer == group.peer_for("other")
        assert {peer: "found"}[chosen] == "found"
        assert (repr(chosen), weakref.ref(chosen)()) == (repr(peer), peer)
        async with chosen as entered:
            assert await entered.request("who", b"") == b"a"
        assert not peer.is_up
