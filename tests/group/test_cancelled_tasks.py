"""An asyncio program that cancels all tasks can still make its last calls."""

import asyncio
from contextlib import ExitStack

import pytest

import ztransport as zt
from tests.support.backends import AsyncioBackend, open_node
from tests.support.replicas import key_of, named, replicas
from tests.support.scripted_http2 import Request, scripted
from tests.support.waiting import HANG_SECONDS, until
from ztransport import pubsub

pytestmark = pytest.mark.asyncio

ASYNCIO = AsyncioBackend()


def cancel_others():
    others = asyncio.all_tasks() - {asyncio.current_task()}
    for task in others:
        task.cancel()
    return asyncio.gather(*others, return_exceptions=True)


async def test_a_group_keeps_its_connection_and_no_task():
    async with replicas(ASYNCIO, "a") as (group, _):
        before = group.peers
        await cancel_others()
        assert len(asyncio.all_tasks()) == 1
        assert await group.request("who", b"") == b"a"
        assert group.peers == before


@pytest.mark.slow
async def test_calls_that_are_cancelled_too_restart_no_task():
    async with replicas(ASYNCIO, "a") as (group, node):
        held = []
        node.handle("who", lambda message: held.append(message.defer()))
        calls = [asyncio.create_task(group.request("who", b"")) for _ in range(30)]
        await until(lambda: len(held) == len(calls))
        await cancel_others()
        await until(lambda: len(asyncio.all_tasks()) == 1)


@pytest.mark.parametrize("method", ["request", "send", "request_all", "publish"])
@pytest.mark.parametrize("have_ended", [False, True])
async def test_a_group_redials_for_its_next_call(method, have_ended):
    async with replicas(ASYNCIO, "a") as (group, node):
        node.handle("publish", lambda _: arrived.set() or b"")
        arrived = asyncio.Event()
        if have_ended:
            await cancel_others()
        await group.peers[node.address].aclose()
        await until(lambda: not group.peers)
        cancel_others()
        call = pubsub.publish if method == "publish" else getattr(zt.Group, method)
        await call(group, "publish", b"")
        await arrived.wait()


@pytest.mark.slow
async def test_a_group_still_makes_second_attempts():
    async with replicas(ASYNCIO, "ab") as (group, a, _):
        key, held = await key_of(group, a), []
        a.handle("who", lambda message: held.append(message.defer()))
        await cancel_others()
        assert await group.request("who", b"", key=key, idempotent=True, timeout=2) == b"b"


@pytest.mark.slow
@pytest.mark.parametrize(
    "settings", [{"key": bytes(32)}, {"protocol": "zeebe"}], ids=["zt", "zeebe"]
)
async def test_a_member_and_its_group_still_follow_the_cluster(settings):
    def is_b(member):
        return member.name == "b"

    protocols = ("zt/1", "zeebe")
    async with (
        open_node(ASYNCIO, node_id="a", protocols=protocols) as a,
        open_node(ASYNCIO, node_id="b", protocols=protocols) as b,
        zt.open_cluster(a, seeds=[], **settings) as first,
        zt.open_group(a, first, where=is_b) as group,
    ):
        await until(lambda: len(group._pool._waits) == 3)  # The group's tasks have begun.
        await cancel_others()
        async with zt.open_cluster(named(b), seeds=[a.address], **settings) as second:
            assert await group.request("who", b"") == b"b"
            await cancel_others()
            await second.leave()
            await until(lambda: len(first.members) == 1)


async def test_grpc_clients_still_call_and_reconnect():
    with scripted(Request.echo) as (address, server):
        async with (
            open_node(ASYNCIO, None) as node,
            zt.open_group(node, address, protocol="grpc") as group,
        ):
            for caller in (group, await node.connect(address, protocol="grpc")):
                await cancel_others()
                assert await caller.request("a.B/C", b"x") == b"x"
                server.retire()
                async with caller.open_stream("a.B/C", b"y", timeout=HANG_SECONDS) as stream:
                    stream.finish()
                    assert [each async for each in stream] == [b"y"]


@pytest.mark.slow
async def test_a_stream_whose_retry_is_cancelled_raises_the_refusal():
    with ExitStack() as listening:
        address, server = listening.enter_context(scripted(lambda _: b""))
        async with (
            asyncio.timeout(HANG_SECONDS),
            open_node(ASYNCIO, None) as node,
            zt.open_group(node, address, protocol="grpc") as group,
            group.open_stream("a.B/C", b"x", timeout=None) as stream,
        ):
            stream.finish()
            await until(lambda: server)
            listening.close()  # The retry will wait for a connection.
            server.send(server[0], server[0].goaway(is_processed=False))
            await until(lambda: group.statistics()[address].retries)
            await cancel_others()
            with pytest.raises(zt.ShuttingDown) as caught:
                await anext(stream)
            assert caught.value.retry_safe


@pytest.mark.slow
async def test_a_node_still_reloads_its_tls_files_and_keeps_no_task(authority, tmp_path):
    chain, key = authority.issue(["127.0.0.1"]).write(tmp_path, "node")
    tls = zt.TLSConfig(certificate_chain_path=chain, private_key_path=key)
    async with open_node(ASYNCIO, tls=tls) as node:
        await asyncio.sleep(0)
        for before in range(2):
            await cancel_others()
            authority.issue(["127.0.0.1"]).write(tmp_path, "node")
            await until(lambda before=before: node.statistics().tls_reloads > before)
            await until(lambda: len(asyncio.all_tasks()) == 1)
