"""Addresses: IPv6 zones, advertised port 0, invalid host names and name resolution."""

from __future__ import annotations

import asyncio
import shutil
import socket
import subprocess
import sys
from typing import Any

import pytest
import trio

import ztransport as zt
from tests.support.backends import AsyncioBackend, Backend, TrioBackend, every_backend, open_node
from tests.support.ipv6 import needs_ipv6
from tests.support.zeebe_cluster import member, until
from ztransport import sync
from ztransport._backends import asyncio as _asyncio
from ztransport._backends import trio as _trio
from ztransport._backends.trio import Background
from ztransport._backends.udp import Datagrams
from ztransport._formats import addresses

LINK_LOCAL = """
import socket
import ztransport.sync as zt

resolve = socket.getaddrinfo
socket.getaddrinfo = lambda host, *rest: resolve("fe80::1%lo", *rest)
hosts = "[fe80::1%lo]", "[fe80::1%1]", "neighbour.test"
for listening in hosts:
    with zt.open_node(f"{listening}:9000", cluster="c", node_id="n", tls=None) as node:
        assert node.address == "[fe80::1%1]:9000"
        assert all(node.connect(f"{host}:9000").is_up for host in hosts)

def member(name, port):
    node = zt.open_node(f"[fe80::1%lo]:{port}", cluster="c", node_id=name, tls=None)
    return zt.open_cluster(node, seeds=["[fe80::1%lo]:9001"], sealing="none")

with member("a", 9001), member("b", 9002) as second:
    second.converged()
    assert len(second.members) == 2
"""


def open_blocking(address, **settings):
    return sync.open_node(address, cluster="c", node_id="n", tls=None, **settings)


@pytest.mark.slow
@needs_ipv6
def test_ipv6_zones_work_by_interface_name_by_index_and_from_dns():
    setup = 'ip link set lo up && ip address add fe80::1/64 dev lo nodad && exec "$@"'
    isolated = ["unshare", "--map-root-user", "--net", "sh", "-c", setup, "sh"]
    if not shutil.which("unshare") or subprocess.run([*isolated, "true"]).returncode:
        pytest.skip("needs a network namespace and the ip command")
    subprocess.run([*isolated, sys.executable, "-c", LINK_LOCAL], check=True, timeout=60)


@pytest.mark.parametrize(
    ("spelling", "others"),
    [
        ("a.example:80", [" a.example:80 ", "a.example:000080", "[a.example]:80"]),
        ("[::1]:9000", ["::1:9000"]),
        ("[::]:0", [":::0"]),
        ("[fe80::1%lo]:65535", ["fe80::1%lo:65535"]),
    ],
)
def test_every_spelling_of_an_address_gives_the_same_host_and_port(spelling, others):
    assert {str(addresses.parse(text)) for text in [spelling, *others]} == {spelling}


@pytest.mark.parametrize(
    "text",
    ["", "a", "a:", ":80", "a:65536", "a:-1", "::1", "[::1:80", "a:1,b:2", "http://a:80", "u@a:80"],
)
def test_a_malformed_address_has_no_host_and_port(text):
    assert addresses.parse(text) is None


@needs_ipv6
def test_nodes_groups_and_seeds_accept_an_ipv6_address_without_brackets():
    with open_blocking("::1:0", advertise="::1:0") as node:
        bare = f"::1:{node.address.rpartition(':')[2]}"
        node.handle("echo", lambda message: message.payload)
        assert node.connect(bare).advertised_address == node.address
        with sync.open_group(node, [bare]) as group:
            assert group.request("echo", b"x") == b"x"
        with sync.open_cluster(node, seeds=[bare], sealing="none") as cluster:
            assert [one.address for one in cluster.members] == [node.address]


def test_unknown_ipv6_zone_error_lists_the_available_interfaces():
    with open_blocking(None) as node:
        for use in (node.connect, node.listen):
            with pytest.raises(zt.ConfigurationError, match="not a network interface here.* lo"):
                use("[::1%nowhere]:9000")


@pytest.mark.parametrize(
    ("advertise", "seen"),
    [("a.example:0", "a.example:{}"), ("[::1]:0", "[::1]:{}"), ("a.example:80", "a.example:80")],
)
def test_port_0_in_an_advertised_address_is_replaced_by_the_bound_port(advertise, seen):
    with open_blocking("127.0.0.1:0", advertise=advertise) as node:
        port = node.address.rpartition(":")[2]
        assert node.connect(node.address).advertised_address == seen.format(port)


def test_a_node_that_does_not_listen_advertises_no_address_instead_of_port_0():
    with open_blocking("127.0.0.1:0") as server, open_blocking(None, advertise="a:0") as client:
        server.handle("who", lambda message: repr(message.peer.advertised_address).encode())
        assert client.connect(server.address).request("who", b"") == b"None"


# Host names with an empty or overlong label, which IDNA cannot encode.


NAMES = (".svc", "a..b", f"{'x' * 64}.example")


@every_backend
@pytest.mark.parametrize("host", NAMES)
async def test_an_unencodable_host_name_fails_to_connect_and_leaves_the_node_usable(
    backend: Backend, host: str
) -> None:
    async with open_node(backend) as node:
        node.handle("echo", lambda message: message.payload)
        with pytest.raises(backend.zt.ConnectFailed, match="is not known"):
            await node.connect(f"{host}:80")
        joining = backend.zt.open_cluster(node, seeds=[f"{host}:80"], sealing="none")
        async with joining:
            peer = await node.connect(node.address)
            assert await peer.request("echo", b"on") == b"on"


@every_backend
async def test_a_member_that_advertises_an_unencodable_host_name_breaks_no_other_member(
    backend: Backend,
) -> None:
    async with member(backend, "a") as a:
        a.node.handle("echo", lambda message: message.payload)
        async with member(backend, "b", a.own.address, advertise="a..b:26502"):
            await until(a, "joined", "b")
            # Member b's host name cannot be encoded, so gossip datagrams to b count as unsent.
            while not a.statistics().dropped.get("unsent"):
                await backend.checkpoint()
            peer = await a.node.connect(a.node.address)
            assert await peer.request("echo", b"on") == b"on"
            a.update_properties({"still": "a member"})


class BothFamilies(trio.abc.HostnameResolver):
    """Resolves every name to an IPv6 address first and an IPv4 address second."""

    async def getaddrinfo(
        self, _: Any, port: Any, family: int = 0, kind: int = 0, *__: int
    ) -> list[Any]:
        found = [(socket.AF_INET6, ("::1", port, 0, 0)), (socket.AF_INET, ("127.0.0.1", port))]
        return [(of, kind, 0, "", to) for of, to in found if family in (0, of)]

    async def getnameinfo(self, sockaddr: Any, flags: int) -> tuple[str, str]:
        raise NotImplementedError


async def test_a_gossip_datagram_uses_the_resolved_address_of_its_sockets_ip_family() -> None:
    failures: list[Exception] = []
    trio.socket.set_custom_hostname_resolver(BothFamilies())
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as receiver:
        receiver.bind(("127.0.0.1", 0))
        background = Background(failures.append)
        datagrams = Datagrams(background, "127.0.0.1", 0)
        with datagrams.socket:
            await background.open(lambda: None, datagrams.socket, lambda: None)
            datagrams.send("broker", receiver.getsockname()[1], b"rumour")
            while not (datagrams.bytes_sent or datagrams.lost or failures):
                await trio.lowlevel.checkpoint()
            await background.close()
        assert (failures, datagrams.lost) == ([], 0)
        assert receiver.recv(100) == b"rumour"


def use_slow_look_ups(backend: Backend, monkeypatch: pytest.MonkeyPatch) -> tuple[Any, Any]:
    """Make DNS lookups hang, and return two events.

    A lookup sets the first event when it starts, and finishes when the test sets the second.
    """
    lookup_started, resume = backend.Event(), backend.Event()

    async def look_up(_: str, port: int) -> list[Any]:
        lookup_started.set()
        await resume.wait()
        return [(0, 0, 0, "", ("127.0.0.1", port))]

    for driver in (_trio, _asyncio):
        monkeypatch.setattr(driver, "look_up", look_up)
    return lookup_started, resume


@every_backend
async def test_resolving_a_listen_address_does_not_block_the_event_loop(
    backend: Backend, monkeypatch: pytest.MonkeyPatch
) -> None:
    lookup_started, resume = use_slow_look_ups(backend, monkeypatch)
    async with open_node(backend) as node, backend.tasks() as tasks:
        node.handle("echo", lambda message: message.payload)
        peer = await node.connect(node.address)
        opened = backend.Event()

        async def open_by_name() -> None:
            async with open_node(backend, "broker.test:0", node_id="b") as named:
                assert named.address.startswith("127.0.0.1:")
                opened.set()

        tasks.start(open_by_name)
        await lookup_started.wait()
        assert await peer.request("echo", b"on") == b"on"
        resume.set()
        await opened.wait()


@every_backend
async def test_resolving_an_advertised_name_does_not_block_the_event_loop(
    backend: Backend, monkeypatch: pytest.MonkeyPatch
) -> None:
    lookup_started, resume = use_slow_look_ups(backend, monkeypatch)
    async with open_node(backend, advertise="localhost:9") as node, backend.tasks() as tasks:
        node.handle("echo", lambda message: message.payload)
        peer = await node.connect(node.address)
        joined = backend.Event()

        async def join() -> None:
            async with zt.open_cluster(node, sealing="none", transport="tcp"):
                joined.set()

        tasks.start(join)
        await lookup_started.wait()
        assert await peer.request("echo", b"on") == b"on"
        resume.set()
        await joined.wait()


async def test_a_dial_waits_while_the_backlog_of_a_unix_socket_is_full(tmp_path_factory):
    path = str(tmp_path_factory.mktemp("s") / "s")
    with trio.socket.socket(socket.AF_UNIX) as listener, socket.socket(socket.AF_UNIX) as first:
        await listener.bind(path)
        listener.listen(0)
        first.connect(path)
        async with open_node(TrioBackend(), None) as node, trio.open_nursery() as nursery:
            nursery.start_soon(node.connect, f"unix:{path}")
            await trio.sleep(0.05)
            (await listener.accept())[0].close()
            with (await listener.accept())[0] as dialled:
                assert await dialled.recv(4) == b"ZT/1"
                nursery.cancel_scope.cancel()


@pytest.mark.asyncio
async def test_a_dial_survives_the_cancellation_of_its_name_lookup():
    async def cancelled_once(*_, **__):
        del asyncio.get_running_loop().getaddrinfo
        asyncio.current_task().cancel()
        await asyncio.Event().wait()

    async with open_node(AsyncioBackend()) as node:
        node.handle("echo", lambda message: message.payload)
        asyncio.get_running_loop().getaddrinfo = cancelled_once
        peer = await node.connect(node.address.replace("127.0.0.1", "localhost"))
        assert await peer.request("echo", b"x") == b"x"


@pytest.mark.asyncio
async def test_cancelling_all_tasks_during_a_name_lookup_leaves_none(monkeypatch):
    monkeypatch.setattr("ztransport._backends.asyncio._LOOKUP_PAUSE_SECONDS", 3600)
    has_begun = asyncio.Event()

    async def hang(*_, **__):
        has_begun.set()
        await asyncio.Event().wait()

    async with open_node(AsyncioBackend()) as node:
        others = asyncio.all_tasks()
        asyncio.get_running_loop().getaddrinfo = hang
        dial = asyncio.create_task(node.connect("localhost:1"))
        await has_begun.wait()
        for task in (tasks := asyncio.all_tasks() - others):
            task.cancel()
        await asyncio.wait(tasks)
        assert dial.cancelled()
        assert asyncio.all_tasks() <= others


@pytest.mark.asyncio
async def test_a_dial_fails_if_the_resolver_cancels_its_lookup():
    cached = asyncio.get_running_loop().create_future()
    cached.cancel()
    async with open_node(AsyncioBackend()) as node:
        asyncio.get_running_loop().getaddrinfo = lambda *_, **__: cached
        with pytest.raises(zt.ConnectFailed, match="the resolver cancelled the lookup"):
            await node.connect("localhost:1")
