"""Groups: discovering peers, following changes, and closing."""

import asyncio
import socket
from contextlib import AsyncExitStack

import pytest
import trio

import ztransport as zt
from tests.support.addresses import free_port, own_loopback
from tests.support.backends import AsyncioBackend, TrioBackend, every_backend, open_node
from tests.support.replicas import named, replicas, responders
from tests.support.tls import config
from tests.support.waiting import until
from ztransport._group import sources
from ztransport._group.replica import Replica
from ztransport.testing import crash

TRIO = TrioBackend()


@pytest.fixture
def dns(monkeypatch):
    """The mutable address list of ``store.test``. While it is empty, the name does not resolve."""
    addresses, look_up = [], socket.getaddrinfo

    def getaddrinfo(host, port, family=0, kind=0, protocol=0, flags=0):
        is_name = host in ("store.test", b"store.test") and not flags & socket.AI_NUMERICHOST
        hosts = list(addresses) if is_name else [host]
        if not hosts:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        options = port, family, kind, protocol, socket.AI_NUMERICHOST
        return [entry for each in hosts for entry in look_up(each, *options)]

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    monkeypatch.setattr(sources, "RESOLVE_SECONDS", 0.02)
    monkeypatch.setattr(sources, "RESOLVE_SECONDS_MIN", 0.01)
    return addresses


async def on_one_port(stack, *tls):
    """Open one node per TLS configuration, on the same port of 127.0.0.2, 127.0.0.3 and so on."""
    nodes, port = [], 0
    for number, (name, each) in enumerate(zip("abc", tls, strict=False), 2):
        opening = open_node(TRIO, f"127.0.0.{number}:{port}", node_id=name, tls=each)
        nodes.append(named(await stack.enter_async_context(opening)))
        port = nodes[0].address.rpartition(":")[2]
    return f"store.test:{port}", *nodes


async def test_a_group_follows_dns_and_keeps_its_last_addresses_when_resolution_fails(dns, caplog):
    async with open_node(TRIO, None) as client, AsyncExitStack() as stack:
        name, a, b = await on_one_port(stack, None, None)
        async with zt.open_group(client, name) as group:
            with pytest.raises(zt.DeadlineExceeded, match="store.test.* is not known"):
                await group.request("who", b"", timeout=0.01)
            dns.append("127.0.0.2")
            assert await responders(group) == {"a"}
            dns.append("127.0.0.3")
            await until(lambda: set(group.peers) == {a.address, b.address})
            caplog.clear()
            dns.clear()
            await until(lambda: "keeps its last addresses" in caplog.text)
            assert await responders(group) == {"a", "b"}


async def test_a_peer_removed_from_dns_finishes_its_calls_and_streams_and_is_then_closed(dns):
    async with open_node(TRIO, None) as client, AsyncExitStack() as stack:
        name, a, b = await on_one_port(stack, None, None)
        dns.append("127.0.0.2")

        async def move(_):
            dns[:] = ["127.0.0.3"]
            await until(lambda: set(group.peers) == {b.address})
            return b"done"

        async def echo(stream):
            await stream.send(await anext(stream))

        a.handle("move", move)
        a.handle_stream("echo", echo)
        async with zt.open_group(client, name) as group:
            async with group.open_stream("echo") as stream:
                assert await group.request("move", b"") == b"done"
                await stream.send(b"still here")
                assert [each async for each in stream] == [b"still here"]
            del stream
            await until(lambda: not a.peers)
            assert await responders(group) == {"b"}


async def test_resolved_addresses_are_verified_against_the_host_name(dns, authority):
    right, wrong = (config(authority.issue([name])) for name in ("store.test", "127.0.0.3"))
    trusting = zt.TLSConfig(trust=(authority.certificate_pem,))
    async with open_node(TRIO, None, tls=trusting) as client, AsyncExitStack() as stack:
        name, _, b = await on_one_port(stack, right, wrong)
        dns += ["127.0.0.2", "127.0.0.3"]
        async with zt.open_group(client, name) as group:
            assert await responders(group) == {"a"}
            assert isinstance((await group.request_all("who", b""))[b.address], zt.NameMismatch)


@every_backend
async def test_a_group_follows_the_cluster_members_that_match_its_where_filter(backend, caplog):
    async with AsyncExitStack() as stack:
        seeds = []

        async def join(name, **properties):
            node = named(await stack.enter_async_context(open_node(backend, node_id=name)))
            joining = zt.open_cluster(node, seeds=seeds, sealing="none", properties=properties)
            cluster = await stack.enter_async_context(joining)
            seeds.append(node.address)
            return cluster

        own = await join("own", role="store")
        where = lambda member: member.properties["role"] == b"store"  # noqa: E731
        async with zt.open_group(own.node, own, where=where) as group:
            assert await responders(group) == {"own"}
            await join("no-role")
            late, web = await join("late", role="store"), await join("web", role="web")
            await until(lambda: len(own.members) == 4 and set(group.peers) == {"own", "late"})
            web.update_properties({"role": "store"})
            await late.leave()
            await until(lambda: set(group.statistics()) == set(group.peers) == {"own", "web"})
            assert caplog.text.count("where failed for 'no-role'") == 1
        with pytest.raises(KeyError):
            await zt.open_group(own.node, own, where=where)


@every_backend
def test_a_new_members_group_opens_with_the_members_that_its_seed_knows(backend, monkeypatch):
    monkeypatch.setattr("ztransport._group.group.FIRST_DIAL_SECONDS", 3_600)

    async def main():
        async with (
            open_node(backend, node_id="seed") as seed,
            zt.open_cluster(seed, sealing="none"),
            open_node(backend, node_id="new") as new,
            zt.open_cluster(new, seeds=[seed.address], sealing="none") as cluster,
            zt.open_group(new, cluster) as group,
        ):
            assert set(group.peers) == {"seed", "new"}

    backend.run(main)


async def test_a_node_at_the_address_of_a_crashed_member_is_not_taken_for_that_member():
    async with (
        open_node(TRIO, node_id="own") as own,
        zt.open_cluster(own, sealing="none") as cluster,
        zt.open_group(own, cluster, where=lambda member: member.name == "old") as group,
        open_node(TRIO, node_id="old") as old,
        zt.open_cluster(named(old), seeds=[own.address], sealing="none"),
    ):
        assert await responders(group, 1) == {"old"}
        old.stop_listening()  # It goes on gossiping, so it stays a member.
        async with open_node(TRIO, old.address, node_id="new") as new:
            named(new)
            await group.peers["old"].aclose()
            await until(lambda: "belongs to 'new' now" in group.statistics()["old"].last_error)
            assert group.peers == {}


async def test_a_connection_is_not_used_before_its_name_is_checked(monkeypatch):
    async with (
        open_node(TRIO, node_id="own") as own,
        zt.open_cluster(own, sealing="none") as cluster,
        zt.open_group(own, cluster) as group,
        open_node(TRIO, node_id="other") as other,
    ):
        check_name, results = Replica.check_name, []

        def use_first(replica, peer):
            if replica.name == "other":
                with pytest.raises(zt.ConnectFailed):
                    group._pool.usable(replica)
                results.append(set(group.peers))
            check_name(replica, peer)

        await until(lambda: "own" in group.peers)
        monkeypatch.setattr(Replica, "check_name", use_first)
        async with zt.open_cluster(other, seeds=[own.address], sealing="none"):
            await until(lambda: results)
        assert results[0] == {"own"}


@every_backend
async def test_calls_without_a_usable_peer_wait_and_then_report_each_peers_error(backend):
    async with (
        open_node(backend, cluster="other") as other,
        open_node(backend, f"{own_loopback()}:0") as down,
        open_node(backend, None) as client,
    ):
        down.stop_listening()
        async with zt.open_group(client, [other.address, down.address]) as group:
            reasons = f"{other.address}: WrongCluster.*\n.*{down.address}: ConnectFailed"
            calls = group.request, group.request_all, group.send, group.send_all
            for call in (*calls, group.open_stream):
                with pytest.raises(zt.DeadlineExceeded, match=reasons) as raised:
                    await call("who", b"", timeout=0.01)
                assert raised.value.retry_safe
            async with backend.tasks() as tasks:
                tasks.start(lambda: named(down).listen(down.address))
                assert await responders(group, 1, timeout=None) == {"n"}


@every_backend
@pytest.mark.parametrize("closed", ["group", "node"])
async def test_closing_a_group_or_its_node_fails_waiting_calls(backend, closed):
    async with open_node(backend, None) as client, backend.tasks() as tasks:
        group = await zt.open_group(client, ["unix:/nowhere"])
        tasks.start(group.aclose if closed == "group" else client.aclose)
        for _ in range(2):
            with pytest.raises(zt.Closed):
                await group.request("who", b"", timeout=None)
        await group.aclose()


@pytest.mark.usefixtures("no_wait_for_dials")
def test_closing_a_group_leaves_no_task_or_connection_even_during_a_hanging_dial():
    backend = AsyncioBackend()

    async def main():
        async with open_node(backend) as server, open_node(backend, None) as client:
            named(server)
            with socket.create_server(("127.0.0.1", 0)) as silent:
                before = asyncio.all_tasks()
                addresses = [server.address, f"127.0.0.1:{silent.getsockname()[1]}"]
                async with zt.open_group(client, addresses) as group:
                    assert await responders(group, idempotent=True) == {"n"}
                    kept = group.peers
                assert asyncio.all_tasks() <= before
                await until(lambda: client.statistics().connections == 0)
                assert not kept[server.address].is_up

    backend.run(main)


async def test_messages_that_were_queued_arrive_after_the_group_is_closed():
    async with replicas(TRIO, "a") as (group, a):
        inbox = a.subscribe("note")
        for number in range(100):
            await group.send("note", b"%d" % number)
        with trio.CancelScope() as scope:
            scope.cancel()
            await group.aclose()
        assert [int((await anext(inbox)).payload) for _ in range(100)] == list(range(100))


@pytest.mark.parametrize(
    ("source", "options", "text"),
    [
        ([], {}, "is empty"),
        ("store", {}, "host:port"),
        ("a:1,b:2", {}, "put several into a list"),
        (["a:1", 7], {}, "not 7"),
        (["a:0"], {}, "host:port"),
        (None, {}, "a list of addresses"),
        (["a:1"], {"where": bool}, "omit it"),
        (["a:1"], {"name": 3}, "name must be a str"),
    ],
)
async def test_an_invalid_group_source_is_rejected_with_its_remedy(source, options, text):
    async with open_node(TRIO, None) as client:
        with pytest.raises(zt.ConfigurationError, match=text):
            zt.open_group(client, source, **options)


@pytest.mark.parametrize("settings", [{"sealing": "none"}, {"protocol": "zeebe"}])
async def test_a_group_drops_its_own_member_when_that_stops_matching_the_filter(settings):
    async with (
        open_node(TRIO, node_id="0", protocols=("zt/1", "zeebe")) as node,
        zt.open_cluster(node, properties={"role": "store"}, **settings) as own,
        zt.open_group(
            node, own, where=lambda member: member.properties["role"] == b"store"
        ) as group,
    ):
        await own.converged()
        await until(lambda: set(group.peers) == {"0"})
        own.update_properties({"role": "web"})
        await until(lambda: not group.statistics())


@every_backend
async def test_a_task_that_waits_for_changes_sees_each_state_of_the_peers(backend):
    seen = []

    async def watch():
        with pytest.raises(zt.Closed):  # noqa: PT012
            while True:
                seen.append(set(group.peers))
                await group.peers_changed()

    address = f"127.0.0.1:{free_port()}"
    async with open_node(backend, None) as client, backend.tasks() as tasks:
        async with open_node(backend) as first:
            group = await zt.open_group(client, [kept := first.address, address])
            tasks.start(watch)
            await until(lambda: seen)
            async with open_node(backend, address) as second:
                await until(lambda: len(seen) == 2)
                crash(second)
                await until(lambda: len(seen) == 3)
        await until(lambda: len(seen) == 4)
        await group.aclose()
    assert seen == [{kept}, {kept, address}, {kept}, set()]
