"""A member that drains stays alive, gives way to its replacement, and leaves gracefully."""

import threading
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager

import pytest
import trio
import trio.testing

import ztransport as zt
from tests.support.members import KEY, QUICK, join, member, names, open_node, warnings
from tests.support.waiting import HANG_SECONDS, block_until, until
from ztransport import sync

pytestmark = pytest.mark.slow

# The other member's calls, the draining member's calls, or gossip alone have dialled.
DIALLERS = pytest.mark.parametrize("dialler", ["ada", "gate", "gossip"])


@asynccontextmanager
async def pair(dialler):
    """Yield the clusters of "ada" and "gate", which gossip over TCP."""
    async with open_node("ada") as ada, open_node("gate") as gate, AsyncExitStack() as stack:
        first, second = (gate, ada) if dialler == "ada" else (ada, gate)
        if dialler != "gossip":
            await second.connect(first.address)
        views = {
            node: await stack.enter_async_context(join(node, first.address, transport="tcp"))
            for node in (first, second)
        }
        await until(lambda: all(len(view.members) == 2 for view in views.values()))
        yield views[ada], views[gate]


@asynccontextmanager
async def draining(node):
    """Keep a node's drain running, with a call that must be answered at the end of the block."""
    begun, released = trio.Event(), trio.Event()

    async def export(_):
        begun.set()
        await released.wait()
        return b"done"

    async def call():
        assert await peer.request("export", b"", timeout=None) == b"done"

    async def drain():
        assert await node.drain(HANG_SECONDS)

    node.handle("export", export)
    async with open_node("shop", None) as shop, trio.open_nursery() as tasks:
        peer = await shop.connect(node.address, pooled=False)
        tasks.start_soon(call)
        await begun.wait()
        tasks.start_soon(drain)
        await until(lambda: node._is_draining)
        yield
        released.set()


async def end_of(events, name):
    while True:
        event = await anext(events)
        if event.member.name == name and event.kind in {"left", "failed"}:
            return event.kind


@DIALLERS
async def test_w_99_a_member_that_drains_over_tcp_answers_probes_and_then_leaves(dialler):
    async with pair(dialler) as (ada, gate):
        events = ada.events()
        async with draining(gate.node):
            before = gate.statistics().datagrams_received
            await until(lambda: gate.statistics().datagrams_received > before + 10)
            gate.update_properties({"state": "draining"})
            await until(lambda: ada.members[1].properties and ada.members[1].state == "alive")
        await gate.leave()
        assert await end_of(events, "gate") == "left"


async def test_g_59_a_draining_member_is_not_reported_for_its_address(caplog):
    async with (
        member("ada", transport="tcp") as ada,
        open_node("gate") as node,
        join(node, ada.node.address, transport="tcp"),
        draining(node),
    ):
        await until(lambda: ada.statistics().probes > 12)
        assert names(ada) == ["ada", "gate"]
        assert warnings(caplog) == []


@pytest.mark.parametrize("transport", ["udp", "tcp"])
async def test_g_35_a_draining_member_gives_up_its_name_and_keeps_its_groups(transport):
    async with (
        member("ada", transport=transport) as ada,
        member("gate", ada.node.address, transport=transport) as old,
    ):
        ada.node.handle("job", lambda _: b"done")
        await until(lambda: len(ada.members) == len(old.members) == 2)
        group = await zt.open_group(old.node, old, where=lambda each: each.name == "ada")
        async with (
            draining(old.node),
            member("gate", ada.node.address, transport=transport) as new,
        ):
            generation = new.own.generation
            await until(lambda: old._is_replaced)
            await until(lambda: ada.members[-1].generation == generation)
            assert new.own.generation == generation
            assert await group.request("job", b"") == b"done"


@asynccontextmanager
async def replaced(old, seed):
    """Let a draining member give up its name, and yield an event for the end of its `events`."""

    async def follow():
        async for _ in old.events():
            pass
        ended.set()

    ended = trio.Event()
    async with trio.open_nursery() as tasks, member("gate", seed.node.address, transport="tcp"):
        tasks.start_soon(follow)
        while not old._is_replaced:
            old.update_properties({"state": "draining"})
            await trio.sleep(0.01)
        yield ended


async def test_g_35_a_replaced_member_ends_only_when_its_drain_has_finished():
    async def drain(task_status):
        async with draining(old.node):
            task_status.started()
            await released.wait()

    released = trio.Event()
    async with pair("gossip") as (ada, old), trio.open_nursery() as tasks:
        await tasks.start(drain)
        async with replaced(old, ada) as ended:
            await trio.testing.wait_all_tasks_blocked()
            old.update_properties({"load": "1"})
            assert not ended.is_set()
            released.set()
            await ended.wait()
        with pytest.raises(zt.Closed):
            old.update_properties({})


@pytest.mark.parametrize("end", ["timeout", "leave", "close"])
async def test_g_35_a_replaced_member_ends_without_an_error_before_a_stuck_handler(end):
    async def stuck(_):
        begun.set()
        with trio.CancelScope(shield=True):
            await released.wait()

    begun, released = trio.Event(), trio.Event()
    async with pair("gossip") as (ada, old):
        old.node.handle("stuck", stuck)
        await (await ada.node.connect(old.node.address)).send("stuck", b"")
        await begun.wait()
        assert not await old.node.drain(0, cancel=False)
        ends = {"timeout": lambda: old.node.drain(0), "leave": old.leave, "close": old.node.aclose}
        try:
            async with replaced(old, ada) as ended:
                await ends[end]()
                await ended.wait()
        finally:
            released.set()


@pytest.mark.parametrize("drainer", ["program", "handler"])
async def test_g_35_a_handler_that_follows_events_does_not_stall_a_replaced_member(drainer):
    async def watch(_):
        begun.set()
        if drainer == "handler":
            await old.node.drain(0, cancel=False)
        async for _ in old.events():
            pass

    begun = trio.Event()
    async with pair("gossip") as (ada, old):
        old.node.handle("watch", watch)
        await (await ada.node.connect(old.node.address)).send("watch", b"")
        await begun.wait()
        if drainer == "program":
            assert not await old.node.drain(0, cancel=False)
        async with replaced(old, ada) as ended:
            await ended.wait()


@pytest.mark.parametrize("wait", ["converged", "rotation", "leave"])
async def test_g_35_a_handlers_waits_end_when_its_member_is_replaced(wait, monkeypatch):
    async def admin(_):
        begun.set()
        if wait == "leave":
            await until(lambda: old._is_replaced)
            await old.leave()
        else:
            with pytest.raises(zt.Closed, match="replacement"):
                await (old.converged() if wait == "converged" else old.rotate_key(b"n" * 32))
        finished.append(wait)

    begun, finished = trio.Event(), []
    async with pair("gossip") as (ada, old):
        monkeypatch.setattr(old, "_is_converged", lambda: False)
        old.node.handle("admin", admin)
        await (await ada.node.connect(old.node.address)).send("admin", b"")
        await begun.wait()
        assert not await old.node.drain(0, cancel=False)
        async with replaced(old, ada) as ended:
            await ended.wait()
    assert finished == [wait]


@pytest.mark.parametrize("wait", ["events", "shared events", "converged", "rotation", "leave"])
def test_g_35_a_blocking_handlers_waits_end_when_its_member_is_replaced(wait, monkeypatch):
    def opened(name):
        node = sync.open_node(
            "127.0.0.1:0", cluster="tests", node_id=name, tls=None, drain_timeout=0
        )
        return stack.enter_context(node)

    def joined(node):
        options = {"key": KEY, "settings": QUICK, "leave_timeout": 0, "transport": "tcp"}
        return stack.enter_context(sync.open_cluster(node, seeds=[ada.address], **options))

    def watch(_):
        begun.set()
        if wait.endswith("events"):
            list(old.events() if wait == "events" else shared)
        elif wait == "leave":
            block_until(lambda: old._inner._is_replaced)
            old.leave()
        else:
            with pytest.raises(zt.Closed, match="replacement"):
                old.converged() if wait == "converged" else old.rotate_key(b"n" * 32).wait()
        finished.append(wait)

    begun, finished = threading.Event(), []
    with ExitStack() as stack:
        ada, gate = opened("ada"), opened("gate")
        seen, old = joined(ada).events(), joined(gate)
        assert next(seen).member.name == "gate"
        shared = old.events()
        monkeypatch.setattr(old._inner, "_is_converged", lambda: False)
        gate.handle("watch", watch)
        ada.connect(gate.address).send("watch", b"")
        assert begun.wait(HANG_SECONDS)
        assert not gate.drain(0, cancel=False)
        joined(opened("gate"))
        assert gate.drain(HANG_SECONDS)
    assert finished == [wait]
