"""Nodes: opening, connecting, draining, closing and statistics."""

from __future__ import annotations

import functools
import os
import subprocess
import sys
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import trio

import ztransport
from tests.support.addresses import own_loopback
from tests.support.backends import Backend, TrioBackend, every_backend, open_node, pair
from tests.support.ipv6 import needs_ipv6
from ztransport import _errors, _ztransport
from ztransport.testing import loopback_cluster


@every_backend
@pytest.mark.parametrize(
    "host", ["127.0.0.1", pytest.param("[::1]", marks=needs_ipv6), "localhost"]
)
async def test_a_node_listens_and_connects_over_ipv4_ipv6_and_host_names(
    backend: Backend, host: str
) -> None:
    async with open_node(backend, f"{host}:0", node_id="server") as node:
        node.handle("echo", lambda message: message.payload)
        port = node.address.rpartition(":")[2]
        peer = await node.connect(f"{host}:{port}")
        assert await peer.request("echo", b"x") == b"x"
        assert (peer.node_id, peer.is_up, peer.inbound) == ("server", True, False)
        assert peer.advertised_address == node.address
        assert (node.cluster, node.node_id) == ("tests", "server")


@needs_ipv6
@every_backend
async def test_listening_on_the_ipv6_wildcard_accepts_ipv4_and_ipv6(backend: Backend) -> None:
    async with open_node(backend, "[::]:0") as node:
        port = node.address.rpartition(":")[2]
        for host in ("127.0.0.1", "[::1]"):
            assert (await node.connect(f"{host}:{port}")).is_up


@every_backend
async def test_a_unix_socket_serves_requests_and_is_removed_on_close(
    backend: Backend, tmp_path: Path
) -> None:
    path = tmp_path / "s"
    async with open_node(backend, f"unix:{path}") as node:
        node.handle("echo", lambda message: message.payload)
        assert node.address == f"unix:{path}"
        peer = await node.connect(node.address)
        assert await peer.request("echo", b"x") == b"x"
    assert not path.exists()


def test_calling_the_node_class_directly_raises_a_type_error():
    with pytest.raises(TypeError):
        ztransport.Node()
    with pytest.raises(TypeError):
        ztransport.Node("127.0.0.1:0", cluster="c", node_id="n", tls=None)


@every_backend
async def test_a_node_that_only_dials_has_no_address(backend: Backend) -> None:
    seen: list[Any] = []
    async with open_node(backend) as server, open_node(backend, None) as client:
        server.handle("who", lambda message: seen.append(message.peer))
        assert client.address == ""
        peer = await client.connect(server.address)
        await peer.request("who", b"")
        assert seen[0].advertised_address is None
        assert seen[0].inbound


@every_backend
async def test_peers_see_the_configured_advertised_address(backend: Backend) -> None:
    async with pair(backend, advertise="broker.example:26500") as (_, peer):
        assert peer.advertised_address == "broker.example:26500"


@every_backend
async def test_connecting_twice_to_an_address_returns_the_same_pooled_peer(
    backend: Backend,
) -> None:
    async with open_node(backend) as server, open_node(backend, None) as client:
        first = await client.connect(server.address)
        assert await client.connect(server.address) is first
        own = await client.connect(server.address, pooled=False)
        assert own is not first
        assert server.statistics().accepted == 2
        assert client.statistics().dialled == 2


@every_backend
async def test_connecting_to_a_closed_port_raises_retry_safe_connect_failed(
    backend: Backend,
) -> None:
    async with open_node(backend) as gone:
        address = gone.address
    async with open_node(backend, None) as client:
        for pooled in (True, False):
            with pytest.raises(backend.zt.ConnectFailed) as caught:
                await client.connect(address, pooled=pooled)
            assert caught.value.retry_safe
            assert isinstance(caught.value, ConnectionError)


@every_backend
async def test_an_unknown_host_fails_to_connect_and_a_malformed_address_is_rejected(
    backend: Backend,
) -> None:
    async with open_node(backend, None) as client:
        with pytest.raises(backend.zt.ConnectFailed):
            await client.connect("host.invalid:1")
        for address in ("no port", "host:", ":1:2", "127.0.0.1:99999"):
            with pytest.raises(backend.zt.ConfigurationError):
                await client.connect(address)


@every_backend
async def test_a_connection_between_nodes_of_different_clusters_is_refused_on_both_sides(
    backend: Backend,
) -> None:
    async with (
        open_node(backend) as server,
        open_node(backend, None, cluster="other") as client,
    ):
        with pytest.raises(backend.zt.WrongCluster):
            await client.connect(server.address)
        assert server.statistics().closed == {"wrong_cluster": 1}


@every_backend
async def test_opening_a_node_on_a_port_in_use_raises(backend: Backend) -> None:
    async with open_node(backend) as node:
        with pytest.raises(backend.zt.ConfigurationError):
            async with open_node(backend, node.address):
                raise AssertionError("two nodes listen on one port")


@every_backend
async def test_a_closed_peer_stays_closed_and_rejects_every_call(backend: Backend) -> None:
    async with open_node(backend) as server, open_node(backend, None) as client:
        peer = await client.connect(server.address)
        closed: list[bool] = []

        async def watch() -> None:
            await peer.wait_closed()
            closed.append(True)

        async with backend.tasks() as tasks:
            tasks.start(watch)
            await backend.checkpoint()
            await peer.aclose()
        assert closed == [True]
        await peer.wait_closed()
        await peer.aclose()
        assert not peer.is_up
        with pytest.raises(backend.zt.Closed):
            await peer.request("s", b"")
        with pytest.raises(backend.zt.Closed):
            await peer.wait_room("s")
        with pytest.raises(backend.zt.Closed):
            peer.send_nowait("s", b"")
        assert await client.connect(server.address) is not peer


@every_backend
async def test_calls_to_a_disconnected_server_wait_until_it_is_redialled(backend: Backend) -> None:
    async with open_node(backend, None) as client:
        async with open_node(backend, node_id="first") as server:
            server.handle("who", lambda _: b"first")
            address = server.address
            peer = await client.connect(address)
            assert await peer.request("who", b"") == b"first"
        while peer.is_up:
            await backend.checkpoint()
        async with backend.tasks() as tasks:
            replies: list[bytes] = []

            async def call() -> None:
                replies.append(await peer.request("who", b"", timeout=15))

            tasks.start(call)
            await backend.checkpoint()
            async with open_node(backend, address, node_id="second") as server:
                server.handle("who", lambda _: b"second")
                await peer.send("log", b"waits for the connection")
                assert await peer.request("who", b"", timeout=15) == b"second"
                assert peer.node_id == "second"
        assert replies == [b"second"]
        assert peer.statistics().redials >= 1


@every_backend
async def test_calls_to_a_disconnected_server_fail_at_their_deadline(backend: Backend) -> None:
    async with open_node(backend, None) as client:
        async with open_node(backend) as server:
            peer = await client.connect(server.address)
        with pytest.raises(backend.zt.DeadlineExceeded) as late:
            await peer.request("s", b"", timeout=0.05)
        assert late.value.retry_safe
        with pytest.raises(backend.zt.WouldBlock):
            peer.send_nowait("s", b"")


@every_backend
async def test_connect_returns_a_disconnected_pooled_peer_without_waiting(backend: Backend) -> None:
    async with open_node(backend, None) as client:
        async with open_node(backend) as server:
            peer = await client.connect(server.address)
        while peer.is_up:
            await backend.checkpoint()
        assert await client.connect(server.address) is peer


@every_backend
async def test_a_drain_finishes_running_requests_and_refuses_new_connections(
    backend: Backend,
) -> None:
    started, may_end = backend.Event(), backend.Event()
    replies: list[bytes] = []

    async def handler(message: Any) -> bytes:
        started.set()
        await may_end.wait()
        return b"finished"

    async with open_node(backend) as server, open_node(backend, None) as client:
        server.handle("s", handler)
        peer = await client.connect(server.address, pooled=False)

        async def call() -> None:
            replies.append(await peer.request("s", b""))

        async def drain() -> None:
            assert await server.drain(timeout=15)

        async with backend.tasks() as tasks:
            tasks.start(call)
            await started.wait()
            tasks.start(drain)
            await backend.checkpoint()
            with pytest.raises(backend.zt.ConnectFailed):
                await client.connect(server.address, pooled=False)
            may_end.set()
        assert replies == [b"finished"]


@every_backend
async def test_a_drain_returns_false_when_its_timeout_expires(backend: Backend) -> None:
    started = backend.Event()

    async def handler(message: Any) -> None:
        started.set()
        await backend.sleep_forever()

    async with open_node(backend, drain_timeout=0) as server:
        server.handle("s", handler)
        async with open_node(backend, None) as client:
            peer = await client.connect(server.address, pooled=False)

            async def call() -> None:
                with pytest.raises(backend.zt.ShuttingDown):
                    await peer.request("s", b"")

            async with backend.tasks() as tasks:
                tasks.start(call)
                await started.wait()
                assert not await server.drain(timeout=0.02)
                with pytest.raises(backend.zt.ShuttingDown):
                    await (await server.connect("127.0.0.1:1")).request("s", b"")
                await peer.aclose()


@every_backend
async def test_an_exception_inside_a_nodes_block_propagates_unchanged(backend: Backend) -> None:
    class Own(Exception):
        pass

    async def block() -> None:
        async with open_node(backend) as node:
            await node.connect(node.address)
            raise Own

    with pytest.raises(Own) as caught:
        await block()
    assert caught.value.__cause__ is None


@every_backend
async def test_cancelling_the_body_of_open_node_closes_the_node_and_frees_its_port(
    backend: Backend,
) -> None:
    addresses: list[str] = []
    opened = backend.Event()

    async def hold() -> None:
        async with open_node(backend, f"{own_loopback()}:0") as node:
            addresses.append(node.address)
            opened.set()
            await backend.sleep_forever()

    async with backend.tasks() as tasks:
        cancel = tasks.start(hold)
        await opened.wait()
        cancel()
    async with open_node(backend, addresses[0]) as successor:
        assert successor.address == addresses[0]


@every_backend
async def test_using_a_closed_node_raises_closed(backend: Backend) -> None:
    async with open_node(backend) as node:
        peer = await node.connect(node.address)
    uses: list[Callable[[], object]] = [
        lambda: node.handle("s", lambda _: b""),
        lambda: node.subscribe("s"),
        lambda: node.statistics(),
        lambda: peer.send_nowait("s", b""),
        lambda: peer.statistics(),
    ]
    for use in uses:
        with pytest.raises(backend.zt.Closed):
            use()
    with pytest.raises(backend.zt.Closed):
        await node.connect("127.0.0.1:1")


@every_backend
async def test_nodes_of_one_loop_share_one_engine(backend: Backend) -> None:
    async with open_node(backend) as first, open_node(backend) as second:
        assert first.engine is second.engine
        with pytest.raises(backend.zt.ConfigurationError):
            async with open_node(backend, idle="spin"):
                raise AssertionError("two idle strategies in one loop")


@every_backend
async def test_an_event_loop_can_open_a_new_node_after_its_last_node_has_closed(
    backend: Backend,
) -> None:
    for _ in range(3):
        async with pair(backend) as (server, peer):
            server.handle("echo", lambda message: message.payload)
            assert await peer.request("echo", b"x") == b"x"


@every_backend
@pytest.mark.parametrize("idle", ["adaptive", "sleep", "spin"])
async def test_sequential_requests_work_under_every_idle_strategy(
    backend: Backend, idle: str
) -> None:
    async with open_node(backend, idle=idle) as node:
        node.handle("echo", lambda message: message.payload)
        peer = await node.connect(node.address)
        for number in range(200):
            assert await peer.request("echo", b"%d" % number) == b"%d" % number


@every_backend
async def test_statistics_count_traffic_and_are_immutable(backend: Backend) -> None:
    async with pair(backend) as (server, peer):
        server.handle("echo", lambda message: message.payload)
        await peer.request_many("echo", [b"abc"] * 10)
        ours, theirs = peer.statistics(), server.statistics()
        assert ours.sent.requests.messages == theirs.received.requests.messages == 10
        assert ours.received.replies.bytes == theirs.sent.replies.bytes == 30
        assert (theirs.connections, theirs.plaintext_connections) == (1, {"client": 1})
        assert theirs.bytes_received > 30
        assert ours.request_credit > 0
        with pytest.raises(AttributeError):
            ours.unconfirmed = 1


@every_backend
@pytest.mark.parametrize(
    ("name", "value"), [("message_bytes_max", 1), ("ping_interval_ms", 10**9), ("linger_ms", -1)]
)
async def test_an_out_of_range_limit_is_named_in_the_error(
    backend: Backend, name: str, value: int
) -> None:
    with pytest.raises(backend.zt.ConfigurationError, match=name):
        async with open_node(backend, limits=backend.zt.Limits(**{name: value})):
            raise AssertionError("the limit was taken")


@pytest.mark.parametrize(
    "wrong",
    [{"tls": "ca.pem"}, {"limits": {}}, {"idle": "busy"}, {"roles": "a"}, {"protocols": "zt/1"}],
    ids=str,
)
def test_an_open_node_argument_of_the_wrong_type_is_named_in_the_error(
    wrong: dict[str, Any],
) -> None:
    chosen: dict[str, Any] = {"cluster": "c", "node_id": "n", "tls": None, **wrong}
    with pytest.raises(ztransport.ConfigurationError, match=f"^{next(iter(wrong))} must be "):
        ztransport.open_node(None, **chosen)


def test_the_default_limits_in_python_equal_those_of_the_rust_engine() -> None:
    assert ztransport.Limits().by_name() == _ztransport.limit_defaults()


@every_backend
async def test_empty_overlong_and_reserved_subjects_are_rejected(backend: Backend) -> None:
    async with pair(backend) as (server, peer):
        server.handle("s" * 255, lambda _: b"longest")
        assert await peer.request("s" * 255, b"") == b"longest"
        with pytest.raises(backend.zt.ConfigurationError, match="reserved"):
            server.handle("zt/gossip", lambda _: b"")
        for subject in ("", "s" * 256):
            with pytest.raises(backend.zt.ConfigurationError):
                server.handle(subject, lambda _: b"")
            with pytest.raises(backend.zt.ConfigurationError):
                await peer.request(subject, b"")


@every_backend
@pytest.mark.filterwarnings("ignore:.*use of fork.. may lead to deadlocks:DeprecationWarning")
async def test_a_node_refuses_to_work_in_a_forked_child(backend: Backend) -> None:
    async with pair(backend) as (server, peer):
        child = os.fork()
        if child == 0:
            code = 1
            try:
                peer.send_nowait("s", b"")
            except _errors.UsedAfterFork:
                code = 0
            finally:
                os._exit(code)
        assert os.waitpid(child, 0)[1] == 0  # noqa: ASYNC222 - it ends at once
        server.handle("echo", lambda message: message.payload)
        assert await peer.request("echo", b"parent") == b"parent"


@every_backend
async def test_using_a_peer_from_another_thread_raises_wrong_thread(backend: Backend) -> None:
    async with pair(backend) as (_, peer):
        raised: list[BaseException] = []

        def use() -> None:
            try:
                peer.send_nowait("s", b"")
            except backend.zt.WrongThread as error:
                raised.append(error)

        thread = threading.Thread(target=use)
        thread.start()
        thread.join()
        assert len(raised) == 1


@every_backend
async def test_async_callable_objects_and_partials_work_as_handlers(backend: Backend) -> None:
    class CallableHandler:
        async def __call__(self, message: Any) -> bytes:
            return bytes(message.payload)

    async def with_name(name: bytes, message: Any) -> bytes:
        return name

    async with pair(backend) as (server, peer):
        server.handle("object", CallableHandler())
        server.handle("partial", functools.partial(with_name, b"partial"))
        assert await peer.request("object", b"object") == b"object"
        assert await peer.request("partial", b"") == b"partial"


def reply_with(name: bytes, _: object) -> bytes:
    return name


async def test_loopback_cluster_opens_nodes_that_reach_each_other() -> None:
    async with loopback_cluster(["a", "b", "c"]) as nodes:
        for node in nodes:
            node.handle("who", functools.partial(reply_with, node.node_id.encode()))
        for node in nodes:
            peer = await nodes[0].connect(node.address)
            assert await peer.request("who", b"") == node.node_id.encode()


@every_backend
async def test_a_sync_handler_may_call_node_and_peer_methods(backend: Backend) -> None:
    async with pair(backend) as (server, peer):
        subscription = server.subscribe("log")

        def handler(message: Any) -> bytes:
            message.peer.send_nowait("echoed", message.payload)
            server.handle("late", lambda _: b"set inside a turn")
            with pytest.raises(RuntimeError):
                server.engine.turn()
            return b"%d" % server.statistics().connections

        server.handle("s", handler)
        assert await peer.request("s", b"") == b"1"
        assert await peer.request("late", b"") == b"set inside a turn"
        assert subscription.buffered_bytes == 0


def test_the_earlier_of_trio_scope_and_request_timeout_decides_the_exception() -> None:
    backend = TrioBackend()

    async def main() -> None:
        seconds_left: list[float] = []

        async def handler(message: Any) -> None:
            seconds_left.append(message.deadline - trio.current_time())
            await trio.sleep_forever()

        async with pair(backend) as (server, peer):
            server.handle("s", handler)
            for _ in range(5):
                with pytest.raises(trio.TooSlowError), trio.fail_after(0.02):
                    await peer.request("s", b"", timeout=10)
                with trio.move_on_after(0.02) as scope:
                    await peer.request_many("s", [b""], timeout=10)
                assert scope.cancelled_caught
            with pytest.raises(ztransport.DeadlineExceeded), trio.fail_after(10):
                await peer.request("s", b"", timeout=0.02)
            # A handler's deadline is later than its caller's by the request's time in transit.
            assert max(seconds_left) < 1

    backend.run(main)


def test_a_trio_deadline_set_between_two_requests_propagates_with_the_second() -> None:
    backend = TrioBackend()

    async def main() -> None:
        deadlines: list[float] = []
        async with pair(backend) as (server, peer):
            server.handle("s", lambda message: deadlines.append(message.deadline))
            with trio.CancelScope() as scope:
                await peer.request("s", b"", timeout=1_000)
                scope.deadline = trio.current_time() + 100
                await peer.request("s", b"", timeout=1_000)
            await peer.request("s", b"", timeout=1_000)
            first, second, third = (deadline - trio.current_time() for deadline in deadlines)
            assert second < 101 < 900 < min(first, third)

    backend.run(main)


def test_a_base_exception_in_a_sync_handler_propagates_out_of_open_node_under_trio() -> None:
    class Fatal(BaseException):
        pass

    backend = TrioBackend()

    def handler(message: Any) -> bytes:
        raise Fatal

    async def main() -> None:
        async def block() -> None:
            async with pair(backend) as (server, peer):
                server.handle("s", handler)
                await peer.request("s", b"")

        with pytest.raises(Fatal):
            await block()

    backend.run(main)


FORK_AFTER_A_NODE_HAS_CLOSED = """
import asyncio, gc, os, psutil, trio
import ztransport as zt

async def main():
    async with zt.open_node("127.0.0.1:0", cluster="c", node_id="a", tls=None) as node:
        kept.append(node)
        if os.fork() == 0:
            os._exit(len(psutil.Process().net_connections("inet")))
        assert os.wait()[1] == 0

kept = []
gc.disable()
for _ in range(2):
    asyncio.run(main())
    trio.run(main)
"""


@pytest.mark.slow
def test_a_fork_after_nodes_have_closed_inherits_no_socket_and_reports_no_error() -> None:
    command = [sys.executable, "-W", "ignore", "-c", FORK_AFTER_A_NODE_HAS_CLOSED]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.parametrize("name", ["connect_timeout_ms", "handshake_timeout_ms"])
async def test_a_timeout_that_would_fail_every_connection_is_refused(name):
    with pytest.raises(ztransport.ConfigurationError, match=f"{name} is 0.*at least 1"):
        async with open_node(TrioBackend(), limits=ztransport.Limits(**{name: 0})):
            pass


async def test_a_node_that_admits_no_connection_can_dial_but_not_listen():
    limits = ztransport.Limits(connections_max=0)
    async with (
        open_node(TrioBackend(), "127.0.0.1:0", node_id="server") as server,
        open_node(TrioBackend(), None, limits=limits) as node,
    ):
        assert (await node.connect(server.address)).is_up
        with pytest.raises(ztransport.ConfigurationError, match=r"connections_max is 0.*least 1"):
            await node.listen("127.0.0.1:0")
