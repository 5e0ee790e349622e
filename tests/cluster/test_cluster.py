"""Native gossip membership on every backend, with real sockets on loopback."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from types import SimpleNamespace
from typing import Any
from weakref import WeakKeyDictionary

import pytest

import ztransport
from tests.support.backends import Backend, TrioBackend, every_backend, open_node
from tests.support.waiting import until
from ztransport import _errors
from ztransport._cluster import base as membership
from ztransport.certs import Authority

KEY = bytes(range(32))
NEXT_KEY = bytes(range(1, 33))
# Probes every 100 ms, but with a failure timeout of 10 s, so that no member is declared dead merely
# because the machine is busy.
FAST_PROBES = ztransport.ClusterSettings(
    gossip_interval_ms=50, probe_interval_ms=100, probe_timeout_ms=50, failure_timeout_ms=10_000
)
# A short failure timeout, for tests in which a member must be declared dead.
FAST_FAILURE = replace(FAST_PROBES, failure_timeout_ms=300)
transports = pytest.mark.parametrize("transport", ["udp", "tcp"])

VICTIM = """
import sys, trio, ztransport as zt
async def main():
    node = zt.open_node("127.0.0.1:0", cluster="tests", node_id="victim", tls=None)
    async with node as node, zt.open_cluster(node, seeds=[sys.argv[1]], key=bytes(range(32))):
        await trio.sleep_forever()
trio.run(main)
"""


@asynccontextmanager
async def member(backend: Backend, name: str, *seeds: Any, **settings: Any) -> AsyncIterator[Any]:
    """Open a node and join it to the test cluster. ``seeds`` are other open members."""
    tls = settings.pop("tls", None)
    chosen = {"key": KEY, "seeds": [seed.node.address for seed in seeds], **settings}
    opened = open_node(backend, node_id=name, tls=tls)
    async with opened as node, backend.zt.open_cluster(node, **chosen) as cluster:
        EVENT_LOGS[cluster] = EventLog(cluster.events())
        yield cluster


@dataclass
class EventLog:
    """A member's event iterator, and the events read from it that no test has consumed."""

    events: Any
    unconsumed: list[Any] = field(default_factory=list)


EVENT_LOGS: WeakKeyDictionary[Any, EventLog] = WeakKeyDictionary()


async def next_event(cluster: Any, kind: str, name: str) -> Any:
    """Consume the first event of this kind about ``name``, waiting if needed; return its member."""
    log = EVENT_LOGS[cluster]
    while True:
        for event in log.unconsumed:
            if (event.kind, event.member.name) == (kind, name):
                log.unconsumed.remove(event)
                return event.member
        log.unconsumed.append(await anext(log.events))


async def wait_for_properties(cluster: Any, name: str, properties: dict[str, bytes]) -> None:
    """Wait until ``cluster`` sees these properties on ``name``, through any kind of event."""
    log = EVENT_LOGS[cluster]
    while (name, properties) not in ((one.name, dict(one.properties)) for one in cluster.members):
        log.unconsumed.append(await anext(log.events))


def names(cluster: Any) -> list[str]:
    return [member.name for member in cluster.members]


@pytest.mark.slow
@pytest.mark.sample("udp-trio", "tcp-asyncio")
@every_backend
@transports
async def test_three_members_join_and_all_end_up_with_the_same_member_list(
    backend: Backend, transport: str, authority: Authority
) -> None:
    leaf = authority.issue(["127.0.0.1"])
    tls = ztransport.TLSConfig(
        certificate_chain=leaf.chain_pem, private_key=leaf.key_pem, client_auth="required"
    )
    chosen = {"transport": transport, "tls": tls}
    a = member(backend, "a", properties={"role": "broker"}, **chosen)
    async with (
        a as a,
        member(backend, "b", a, **chosen) as b,
        member(backend, "c", b, **chosen) as c,
    ):
        await next_event(a, "joined", "c")
        for cluster in (a, b, c):
            await cluster.converged()
            assert names(cluster) == ["a", "b", "c"]
        seen = await next_event(c, "joined", "a")
        assert seen.address == a.node.address
        assert (seen.state, seen.is_present) == ("alive", True)
        assert dict(seen.properties) == {"role": b"broker"}
        assert seen == a.own
        # Members that gossip over UDP may use TCP streams too, as a fallback for slow probes,
        # so the count of streams is checked only for the TCP transport.
        assert transport == "udp" or c.statistics().streams > 0


@every_backend
def test_a_member_that_reaches_no_seed_logs_what_to_check(
    backend: Backend, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(membership, "ALONE_SECONDS", 0)

    async def main() -> None:
        async with member(backend, "first"), member(backend, "b", seeds=["127.0.0.1:1"]):
            await until(lambda: bool(caplog.messages))

    backend.run(main)
    (line,) = caplog.messages
    assert line.startswith("b has found no other member")
    assert "127.0.0.1:1" in line


@every_backend
@transports
@pytest.mark.parametrize("profile", ["standard", "spiffe"])
async def test_members_can_be_dialled_although_their_certificates_have_no_ip_address(
    backend: Backend, transport: str, profile: str, authority: Authority
) -> None:
    """As in Kubernetes, the certificates contain only host names or SPIFFE ids."""
    leaf = authority.issue(["localhost" if profile == "standard" else "spiffe://cluster/member"])
    tls = ztransport.TLSConfig(
        certificate_chain=leaf.chain_pem,
        private_key=leaf.key_pem,
        client_auth="required",
        profile=profile,  # type: ignore[arg-type]
    )
    chosen: dict[str, Any] = {"transport": transport, "tls": tls}
    async with member(backend, "a", properties={"role": "broker"}, **chosen) as a:
        port = a.node.address.rpartition(":")[2]
        chosen["seeds"] = [f"localhost:{port}"]
        async with member(backend, "b", **chosen) as b, member(backend, "c", **chosen) as c:
            for name in ("a", "c"):
                seen = await next_event(b, "joined", name)
                peer = await b.node.connect(seen.address)
                assert peer.node_id == name
            a.update_properties({"role": "gateway"})
            await wait_for_properties(c, "a", {"role": b"gateway"})
            await b.node.connect(a.node.address)


@every_backend
@transports
async def test_only_the_udp_transport_binds_a_udp_socket(backend: Backend, transport: str) -> None:
    async with member(backend, "a", transport=transport) as a:
        port = int(a.node.address.rpartition(":")[2])
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as other:
            if transport == "tcp":
                other.bind(("127.0.0.1", port))
            else:
                with pytest.raises(OSError, match="in use"):
                    other.bind(("127.0.0.1", port))


@pytest.mark.slow
@every_backend
async def test_udp_and_tcp_members_form_one_cluster(backend: Backend) -> None:
    # Member c gossips over UDP, but must join through b, which accepts only TCP.
    a, udp = member(backend, "a", transport="udp"), {"transport": "udp"}
    async with a as a, member(backend, "b", a, transport="tcp") as b:
        async with member(backend, "c", b, **udp) as c:
            for cluster, others in ((a, "bc"), (b, "ac"), (c, "ab")):
                for name in others:
                    await next_event(cluster, "joined", name)
                assert names(cluster) == ["a", "b", "c"]
            b.update_properties({"kind": "connections"})
            await wait_for_properties(c, "b", {"kind": b"connections"})
            c.update_properties({"kind": "datagrams"})
            await wait_for_properties(b, "c", {"kind": b"datagrams"})
        await next_event(b, "left", "c")


@every_backend
@transports
async def test_leaving_is_announced_to_other_members_and_closes_the_cluster_object(
    backend: Backend, transport: str
) -> None:
    a = member(backend, "a", transport=transport)
    async with a as a, member(backend, "b", a, transport=transport) as b:
        await next_event(a, "joined", "b")
        await next_event(b, "joined", "a")
        own = b.events()
        await b.leave()
        await next_event(a, "left", "b")
        assert names(a) == ["a"]
        with pytest.raises(_errors.Closed):
            b.update_properties({})
        with pytest.raises(_errors.Closed):
            await b.converged()
        assert (await anext(own)).kind == "joined"
        async for event in own:
            assert event.kind in ("suspected", "updated")


@every_backend
@transports
async def test_a_leave_right_after_joining_is_still_announced(
    backend: Backend, transport: str
) -> None:
    async with member(backend, "a", transport=transport) as a:
        async with member(backend, "b", a, transport=transport):
            # Member b leaves as soon as a has seen it join. It may know no other member yet,
            # because the reply to its join may be in flight.
            await next_event(a, "joined", "b")
        await next_event(a, "left", "b")
        assert names(a) == ["a"]


@every_backend
async def test_a_member_whose_task_is_cancelled_still_announces_that_it_leaves(
    backend: Backend,
) -> None:
    left = backend.Event()

    async def short_lived(a: Any, joined: Any) -> None:
        async with member(backend, "b", a) as b:
            await next_event(b, "joined", "a")
            joined.set()
            await backend.sleep_forever()

    async def watch(a: Any) -> None:
        await next_event(a, "left", "b")
        left.set()

    async with member(backend, "a") as a, backend.tasks() as tasks:
        joined = backend.Event()
        cancel = tasks.start(lambda: short_lived(a, joined))
        await joined.wait()
        await next_event(a, "joined", "b")
        tasks.start(lambda: watch(a))
        await backend.checkpoint()
        cancel()
        await left.wait()


@pytest.mark.slow
@every_backend
async def test_a_killed_member_is_reported_as_failed(backend: Backend) -> None:
    async with member(backend, "a", settings=FAST_FAILURE) as a:
        command = [sys.executable, "-c", VICTIM, a.node.address]
        with subprocess.Popen(command) as victim:  # noqa: ASYNC220
            try:
                await next_event(a, "joined", "victim")
            finally:
                victim.kill()
        failed = await next_event(a, "failed", "victim")
        assert failed.state == "dead"
        assert names(a) == ["a"]
        assert a.statistics().deaths >= 1


@every_backend
async def test_property_updates_reach_other_members_and_are_size_limited(backend: Backend) -> None:
    async with member(backend, "a") as a, member(backend, "b", a) as b:
        await next_event(b, "joined", "a")
        a.update_properties({"text": "ä", "bytes": b"\0\xff"})
        await a.update_properties({"text": "ö", "bytes": b"\0\xff"})
        events = b.events()
        while (seen := (await anext(events)).member).properties.get("text") != "ö".encode():
            pass
        assert dict(seen.properties) == {"text": "ö".encode(), "bytes": b"\0\xff"}
        with pytest.raises(_errors.ConfigurationError, match="768"):
            a.update_properties({"k": bytes(766)})


@every_backend
@pytest.mark.parametrize(
    ("chosen", "words"),
    [
        ({"key": None}, 'sealing="none"'),
        ({"key": None, "sealing": "cluster-key"}, "needs a key"),
        ({"sealing": "none"}, "exclude each other"),
        ({"sealing": "rot13"}, "rot13"),
        ({"key": KEY[:31]}, "32 bytes"),
        ({"key_epoch": 256}, "key_epoch is 256: choose 0 to 255"),
        ({"key_epoch": "1"}, "key_epoch must be a whole number, not '1'"),
        ({"settings": {"gossip_fanout": 3}}, "settings must be a ClusterSettings, not dict"),
        ({"settings": {}, "protocol": "zeebe", "key": None}, "a ClusterSettings, not dict"),
        ({"transport": "sctp"}, "udp"),
        ({"protocol": "raft"}, "zt/1"),
        ({"properties": {"k": bytes(766)}}, "768"),
        ({"key": KEY.hex()}, "32 bytes, not str"),
        ({"properties": {"k": 766}}, "'k' is a pair of str and int"),
        ({"properties": {"k": "\ud800"}}, "UTF-8"),
        ({"properties": "k=v"}, "a mapping, not str"),
        ({"seeds": "127.0.0.1:1"}, "a list such as"),
        ({"seeds": [("127.0.0.1", 1)]}, "a list such as"),
        ({"seeds": ["127.0.0.1"]}, "host:port"),
        ({"seeds": ["127.0.0.1:0"]}, "host:port"),
        ({"seeds": ["unix:/run/x"]}, "host:port"),
        ({"seeds": ["127.0.0.1:1"] * 65}, "0 to 64"),
        # Only Zeebe's membership protocol allows this probe timeout; the native one does not.
        ({"settings": ztransport.ClusterSettings(probe_timeout_ms=1_001)}, "choose 1 to 1000"),
        ({"settings": ztransport.ClusterSettings(sync_interval_ms=99)}, "choose 100 to 86400000"),
    ],
)
async def test_invalid_open_cluster_arguments_are_rejected(
    backend: Backend, chosen: dict[str, Any], words: str
) -> None:
    with pytest.raises(_errors.ConfigurationError, match=words):
        async with member(backend, "a", **chosen):
            raise AssertionError("it was opened")


@every_backend
async def test_open_cluster_needs_a_node_with_a_specific_listen_address_and_no_other_cluster(
    backend: Backend,
) -> None:
    refused = pytest.raises(_errors.ConfigurationError)
    for address in (None, "0.0.0.0:0"):
        async with open_node(backend, address) as node:
            with refused:
                async with backend.zt.open_cluster(node, key=KEY):
                    raise AssertionError("it was opened")
    async with member(backend, "a") as a:
        with refused:
            async with backend.zt.open_cluster(a.node, key=KEY):
                raise AssertionError("it was opened twice")


@every_backend
@pytest.mark.parametrize("protocol", ["zt/1", "zeebe"])
async def test_a_cluster_object_raises_closed_once_its_node_has_shut_down(
    backend: Backend, protocol: str
) -> None:
    opened = open_node(backend, node_id="a", protocols=("zt/1", "zeebe"))
    chosen = {"sealing": "none", "protocol": protocol}
    async with opened as node, backend.zt.open_cluster(node, **chosen) as cluster:
        events = cluster.events()
        await node._shut(0.0)
        ended = pytest.raises(_errors.Closed, match="exit open_cluster first")
        for waiting in (cluster.converged(), anext(events)):
            with ended:
                await waiting
        with ended:
            cluster.update_properties({})
        await cluster.leave()


@every_backend
async def test_a_udp_port_in_use_is_reported_with_the_remedy(backend: Backend) -> None:
    async with open_node(backend) as node:
        host, port = str(node.address).rsplit(":", 1)
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as taken:
            taken.bind((host, int(port)))
            refused = pytest.raises(_errors.ConfigurationError, match="another port, or set")
            with refused as raised:
                async with backend.zt.open_cluster(node, key=KEY):
                    raise AssertionError("it was opened")
        assert 'transport="tcp"' in raised.value.remedy


@every_backend
async def test_using_a_cluster_object_after_leaving_raises_closed(backend: Backend) -> None:
    async with member(backend, "a") as a:
        await a.leave()
        await a.leave()
        left = pytest.raises(_errors.Closed, match="this member has left")
        with left:
            a.update_properties({})
        with left:
            a.rotate_key(NEXT_KEY)
    # Using the cluster object raises the same error after its node has closed too.
    with left:
        a.update_properties({})


@every_backend
async def test_cluster_statistics_raise_closed_after_the_with_block_of_open_cluster_ends(
    backend: Backend,
) -> None:
    async with member(backend, "a") as a:
        rotation = a.rotate_key(NEXT_KEY)
        await a.leave()
        assert a.statistics().members == 0
    over = pytest.raises(_errors.Closed, match="read them inside the block of open_cluster")
    with over:
        a.statistics()
    with over:
        _ = rotation.progress
    async with AsyncExitStack() as membership:
        async with open_node(backend) as node:
            opened = backend.zt.open_cluster(node, key=KEY)
            under = await membership.enter_async_context(opened)
        with over:
            under.statistics()


@every_backend
async def test_unencrypted_gossip_forms_a_cluster_without_a_key_and_refuses_key_rotation(
    backend: Backend,
) -> None:
    chosen = {"key": None, "sealing": "none"}
    async with member(backend, "a", **chosen) as a, member(backend, "b", a, **chosen):
        await next_event(a, "joined", "b")
        assert a.statistics().rotation is None
        with pytest.raises(_errors.ConfigurationError, match="not sealed"):
            a.rotate_key(NEXT_KEY)


@every_backend
@pytest.mark.parametrize(
    ("chosen", "reason"),
    [({"key": NEXT_KEY}, "forged"), ({"key": None, "sealing": "none"}, "header")],
)
async def test_a_member_without_the_cluster_key_never_joins(
    backend: Backend, chosen: dict[str, Any], reason: str
) -> None:
    async with member(backend, "a") as a, member(backend, "b", a, **chosen) as b:
        await until(lambda: a.statistics().dropped.get(reason, 0) > 0)
        assert (names(a), names(b)) == (["a"], ["b"])
        assert a.statistics().datagrams_sent == 0


@every_backend
async def test_a_key_rotation_lists_lagging_members_and_ends_when_all_have_the_key(
    backend: Backend,
) -> None:
    a = member(backend, "a", settings=FAST_PROBES)
    async with a as a, member(backend, "b", a, settings=FAST_PROBES) as b:
        await next_event(a, "joined", "b")
        await next_event(b, "joined", "a")
        rotation = a.rotate_key(NEXT_KEY)
        await until(lambda: rotation.progress.epoch == 1)
        assert rotation.laggards == ("b",)
        assert (rotation.progress.installed, rotation.progress.present) == (1, 2)
        with pytest.raises(_errors.ConfigurationError, match="still in progress"):
            a.rotate_key(KEY)
        await b.rotate_key(NEXT_KEY)
        await rotation
        for cluster in (a, b):
            progress = cluster.statistics().rotation
            assert (progress.epoch, progress.is_running) == (1, False)
        async with member(backend, "c", a, key=NEXT_KEY, key_epoch=1):
            await next_event(b, "joined", "c")
        await next_event(b, "left", "c")
        assert names(b) == ["a", "b"]


@every_backend
async def test_awaiting_a_key_rotation_waits_for_it_to_start_and_then_to_finish(
    backend: Backend, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The gossip thread may install the new key only after the awaiting task first looks.

    The task must not mistake that state for a finished rotation.
    """
    async with member(backend, "a") as a:
        rotation = a.rotate_key(NEXT_KEY)
        with monkeypatch.context() as uninstalled:
            before = SimpleNamespace(rotation=lambda: (0, 0, False, 1, 1, 1, ()))
            uninstalled.setattr(a, "_core", before)
            running = rotation.progress
        assert (running.epoch, running.is_running) == (1, True)
        snapshots = iter([running, replace(running, is_running=False)])
        monkeypatch.setattr(a, "_rotation", lambda: next(snapshots))
        monkeypatch.setattr(a, "_next_change", backend.checkpoint)
        await rotation
        assert next(snapshots, None) is None


@pytest.mark.slow
async def test_awaiting_a_finished_key_rotation_returns_although_the_next_has_begun():
    async with member(TrioBackend(), "a") as a:
        await (first := a.rotate_key(NEXT_KEY))
        await a.rotate_key(bytes(range(2, 34)))
        await first
        assert first.progress.epoch == 2


@pytest.mark.slow
@every_backend
async def test_g_62_joining_with_the_old_key_during_a_rotation_fails_and_names_the_new_key_epoch(
    backend: Backend,
) -> None:
    # With this gossip interval, spreading an update takes minutes. The old key is kept that long,
    # which the test needs. A leave would wait as long, so its timeout is zero.
    slow = ztransport.ClusterSettings(gossip_interval_ms=60_000)
    patient: dict[str, Any] = {"settings": slow, "leave_timeout": 0.0}
    a = member(backend, "a", **patient)
    async with a as a, member(backend, "b", a, **patient) as b:
        await next_event(a, "joined", "b")
        await next_event(b, "joined", "a")
        rotation = a.rotate_key(NEXT_KEY)
        b.rotate_key(NEXT_KEY)
        await until(lambda: rotation.progress.epoch == 1 and rotation.progress.ready == 2)
        with pytest.raises(_errors.ConfigurationError, match="and key_epoch=1"):
            async with member(backend, "c", a) as c:
                await c.converged()
        assert rotation.progress.is_running
        async with member(backend, "c", a, key=NEXT_KEY, key_epoch=1):
            await next_event(a, "joined", "c")


@pytest.mark.slow
@every_backend
async def test_a_member_with_a_blocked_event_loop_reports_poor_health_but_is_not_declared_dead(
    backend: Backend,
) -> None:
    a = member(backend, "a", settings=FAST_PROBES)
    async with a as a, member(backend, "b", a, settings=FAST_PROBES) as b:
        await next_event(a, "joined", "b")
        await next_event(b, "joined", "a")
        begun = a.statistics().probes
        # Block the event loop, as a handler that never returns would.
        while a.statistics().health == 0 or a.statistics().probes < begun + 5:
            pass
        assert a.statistics().loop_lag_ms > 0
        assert a.statistics().deaths == b.statistics().deaths == 0
        assert names(a) == names(b) == ["a", "b"]
        await until(lambda: a.statistics().health == 0)


@every_backend
async def test_seed_host_names_are_resolved_and_unknown_ones_skipped(backend: Backend) -> None:
    async with member(backend, "a") as a, open_node(backend, node_id="b") as node:
        port = a.node.address.rpartition(":")[2]
        seeds = [f"localhost:{port}", "no-such-host.invalid:1"]
        async with backend.zt.open_cluster(node, key=KEY, seeds=seeds) as b:
            EVENT_LOGS[b] = EventLog(b.events())
            await next_event(b, "joined", "a")
            assert names(b) == ["a", "b"]


@every_backend
@pytest.mark.filterwarnings("ignore:.*use of fork.. may lead to deadlocks:DeprecationWarning")
async def test_a_cluster_object_raises_used_after_fork_in_a_forked_child(backend: Backend) -> None:
    async with member(backend, "a") as a, member(backend, "b", a) as b:
        child = os.fork()
        if child == 0:
            code = 1
            try:
                a.update_properties({"who": "child"})
            except _errors.UsedAfterFork:
                code = 0
            finally:
                os._exit(code)
        assert os.waitpid(child, 0)[1] == 0  # noqa: ASYNC222 - the child exits at once
        await next_event(b, "joined", "a")
        a.update_properties({"who": "parent"})
        await wait_for_properties(b, "a", {"who": b"parent"})


@every_backend
async def test_a_restarted_member_rejoins_with_a_higher_generation_number(backend: Backend) -> None:
    async with member(backend, "a") as a:
        async with member(backend, "b", a) as b:
            first = await next_event(a, "joined", "b")
            await next_event(b, "joined", "a")
        await next_event(a, "left", "b")
        async with member(backend, "b", a):
            second = await next_event(a, "joined", "b")
        assert second.generation > first.generation


NAME_LOST = "another member keeps the name 'twin'.* a node_id of its own"


async def first_to_lose_its_name(backend: Backend, twins: list[Any]) -> Any:
    """Return the first of the members whose event iterator raises the name conflict error."""
    lost, over = [], backend.Event()

    async def read(twin: Any) -> None:
        with pytest.raises(_errors.ConfigurationError, match=NAME_LOST):
            async for _ in twin.events():
                pass
        lost.append(twin)
        over.set()

    async with backend.tasks() as tasks:
        cancels = [tasks.start(partial(read, twin)) for twin in twins]
        await over.wait()
        for cancel in cancels:
            cancel()
    return lost[0]


@every_backend
async def test_joining_through_a_seed_with_the_same_name_raises_a_name_conflict(
    backend: Backend,
) -> None:
    async with member(backend, "twin") as a:
        with pytest.raises(_errors.ConfigurationError, match=NAME_LOST):
            async with member(backend, "twin", a) as b:
                await b.converged()
        await a.converged()
        assert names(a) == ["twin"]


@pytest.mark.slow
@every_backend
async def test_exactly_one_of_two_members_with_the_same_name_gets_a_name_conflict_error(
    backend: Backend,
) -> None:
    hub = member(backend, "hub")
    async with hub as hub, member(backend, "twin", hub) as a, member(backend, "twin", hub) as b:
        loser = await first_to_lose_its_name(backend, [a, b])
        with pytest.raises(_errors.ConfigurationError, match=NAME_LOST):
            await loser.converged()
        with pytest.raises(_errors.ConfigurationError, match=NAME_LOST):
            loser.update_properties({})
        with pytest.raises(_errors.ConfigurationError, match=NAME_LOST):
            loser.rotate_key(NEXT_KEY)
        await loser.leave()
        keeper = b if loser is a else a
        await keeper.converged()
        assert names(keeper) == ["hub", "twin"]


@every_backend
async def test_datagrams_of_invalid_length_are_dropped_and_counted(backend: Backend) -> None:
    async with member(backend, "a") as a:
        host, _, port = a.node.address.rpartition(":")
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as other:
            for length in (0, 33, 8_953, 60_000):
                other.sendto(bytes(length), (host, int(port)))
        await until(lambda: a.statistics().dropped.get("length", 0) == 4)
        assert a.statistics().datagrams_sent == 0
