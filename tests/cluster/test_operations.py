"""Operating a cluster: key rotations with mistakes, certificates, properties, logs and metrics."""

from __future__ import annotations

import logging
import os
import subprocess
import sys
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import astuple, replace
from itertools import count

import pytest
import trio
from prometheus_client import CollectorRegistry

import ztransport as zt
from tests.support.addresses import own_loopback
from tests.support.waiting import until
from ztransport.metrics import Collector

OLD, NEW, WRONG = (bytes([number]) * 32 for number in range(3))
# The failure timeout is long, so that no member is declared dead because the machine is busy.
QUICK = zt.ClusterSettings(
    gossip_interval_ms=20,
    probe_interval_ms=100,
    probe_timeout_ms=80,
    failure_timeout_ms=20_000,
    sync_interval_ms=100,
)
FAILS_QUICKLY = replace(QUICK, failure_timeout_ms=500)


def open_node(name, address="127.0.0.1:0", tls=None, **more):
    return zt.open_node(address, cluster="tests", node_id=name, tls=tls, **more)


def join(node, *seeds, **more):
    addresses = [seed.node.address for seed in seeds]
    return zt.open_cluster(node, **{"seeds": addresses, "key": OLD, "settings": QUICK, **more})


@asynccontextmanager
async def member(name, *seeds, address="127.0.0.1:0", tls=None, **more):
    async with open_node(name, address, tls) as node, join(node, *seeds, **more) as cluster:
        yield cluster


@asynccontextmanager
async def crashing_member(name, seed, tls=None):
    """Open a member whose node closes first, so that it announces no leave."""
    async with AsyncExitStack() as membership, open_node(name, f"{own_loopback()}:0", tls) as node:
        cluster = await membership.enter_async_context(join(node, seed))
        await until(lambda: name in names(seed))
        yield cluster


def names(cluster):
    return [each.name for each in cluster.members]


def certificate(authority, name):
    leaf = authority.issue([name])
    return zt.TLSConfig(certificate_chain=leaf.chain_pem, private_key=leaf.key_pem)


def metric(cluster, name, **labels):
    registry = CollectorRegistry()
    registry.register(Collector(cluster.node))
    return registry.get_sample_value(f"ztransport_{name}", {"node": cluster.own.name, **labels})


def lines(caplog, name, level):
    """Return the membership log of the node ``name`` at one level."""
    records = [each for each in caplog.records if each.name == "ztransport.members"]
    texts = [each.getMessage() for each in records if each.levelno == level]
    return [text for text in texts if text.startswith(f"{name}: ")]


async def test_a_wrong_key_is_named_and_can_be_corrected_without_a_restart(caplog):
    caplog.set_level(logging.INFO, "ztransport.members")
    async with member("a") as a, member("b", a) as b, member("c", a) as c:
        await until(lambda: all(len(each.members) == 3 for each in (a, b, c)))
        rotations = [a.rotate_key(NEW), b.rotate_key(NEW), c.rotate_key(WRONG)]
        await until(lambda: all(lines(caplog, name, logging.WARNING) for name in "ac"))
        await until(lambda: rotations[0].laggards == ("c",))
        assert "differs from that of c; call rotate_key" in lines(caplog, "a", logging.WARNING)[0]
        assert metric(a, "key_rotation_running") == metric(a, "key_rotation_laggards") == 1
        with pytest.raises(zt.ConfigurationError, match="still in progress"):
            c.rotate_key(OLD)
        await c.rotate_key(NEW)
        for rotation in rotations:
            await rotation
        await until(lambda: metric(a, "key_rotations_total") == 1)
        assert (metric(a, "key_epoch"), metric(a, "key_rotation_running")) == (1, 0)
        began, finished = (text for text in lines(caplog, "a", logging.INFO) if "key" in text)
        assert "has begun" in began
        assert "has finished" in finished
        async with member("d", c, key=NEW, key_epoch=1) as d:
            await until(lambda: len(d.members) == 4)


async def test_repeating_a_rotation_during_it_or_afterwards_changes_nothing():
    async with member("a") as a, member("b", a) as b:
        await until(lambda: len(a.members) == len(b.members) == 2)
        await a.rotate_key(OLD)
        for rotation in [a.rotate_key(NEW), a.rotate_key(NEW), b.rotate_key(NEW)]:
            await rotation
        await (repeated := a.rotate_key(NEW))
        assert (repeated.progress.epoch, repeated.progress.is_running) == (1, False)


async def test_a_rotation_is_running_as_soon_as_the_call_returns():
    async with member("a") as a, member("b", a) as b:
        await until(lambda: len(a.members) == len(b.members) == 2)
        for epoch, key in enumerate((NEW, WRONG, OLD), 1):
            rotation = a.rotate_key(key)
            assert astuple(rotation.progress) == (epoch, True, 2, 1, 0, ("b",))
            await b.rotate_key(key)
            await rotation


async def test_seeds_from_an_iterator_are_joined():
    async with member("a") as a, member("b", seeds=map(str.strip, [a.node.address])) as b:
        await b.converged()
        assert names(b) == ["a", "b"]


@pytest.mark.slow
async def test_a_member_that_rotates_before_its_seed_is_up_joins_with_the_old_key():
    async with open_node("a") as node, member("b", seeds=[node.address]) as b:
        rotation = b.rotate_key(NEW)
        await until(lambda: b.statistics().datagrams_sent > 6)
        async with join(node) as a:
            await until(lambda: rotation.laggards == ("a",) and len(a.members) == 2)
            await a.rotate_key(NEW)
            await rotation


@pytest.mark.slow
@pytest.mark.parametrize("transport", ["udp", "tcp"])
@pytest.mark.parametrize("given", [0, 200])
async def test_g_67_a_joiner_adopts_the_clusters_epoch_and_can_rotate(transport, given, caplog):
    caplog.set_level(logging.INFO, "ztransport.members")
    async with (
        member("a", key_epoch=3, transport=transport) as a,
        member("b", a, key_epoch=given, transport=transport) as b,
    ):
        await until(lambda: names(a) == names(b) == ["a", "b"])
        for rotation in a.rotate_key(NEW), b.rotate_key(NEW):
            await rotation
        assert (metric(a, "key_epoch"), metric(b, "key_epoch")) == (4, 4)
    assert "b has adopted the cluster's key_epoch, which is 3" in caplog.text


@pytest.mark.slow
async def test_g_67_a_rotation_that_began_before_the_join_finishes_under_the_clusters_epoch():
    async with open_node("a") as node, member("b", seeds=[node.address]) as b:
        rotation = b.rotate_key(NEW)
        async with join(node, key_epoch=7) as a:
            await until(lambda: rotation.laggards == ("a",) and len(a.members) == 2)
            await a.rotate_key(NEW)
            await rotation
            assert (rotation.progress.epoch, metric(b, "key_rotations_total")) == (8, 1)


@pytest.mark.slow
@pytest.mark.parametrize(("transport", "given"), [("udp", 0), ("tcp", 9)])
async def test_g_67_members_that_have_found_each_other_first_still_join(transport, given):
    same = {"transport": transport}
    async with (
        open_node("a") as node,
        member("c", seeds=[node.address], key_epoch=given, **same) as c,
        member("d", c, key_epoch=given, **same) as d,
    ):
        await until(lambda: names(c) == names(d) == ["c", "d"])
        async with join(node, key_epoch=1, **same) as a, member("b", a, **same) as b:
            everyone = a, b, c, d
            await until(lambda: all(len(each.members) == 4 for each in everyone))
            assert {metric(each, "key_epoch") for each in everyone} == {max(1, given)}


@pytest.mark.slow
async def test_a_member_that_cannot_join_catches_up_on_several_rotations():
    newest = bytes([9]) * 32
    async with member("a", key=newest, key_epoch=2) as a, member("b", a) as b:
        await b.rotate_key(NEW)
        await b.rotate_key(newest)
        await until(lambda: names(a) == names(b) == ["a", "b"])
        assert b.statistics().rotation.epoch == 2


@pytest.mark.slow
async def test_a_rotation_that_ended_before_the_join_resumes_and_reports_a_wrong_key(caplog):
    async with open_node("a") as node, member("b", seeds=[node.address]) as b:
        await b.rotate_key(WRONG)
        await until(lambda: metric(b, "key_rotations_total") == 1)
        async with join(node) as a:
            await until(lambda: len(a.members) == len(b.members) == 2)
            rotation = a.rotate_key(NEW)
            await until(lambda: lines(caplog, "b", logging.WARNING))
            await b.rotate_key(NEW)
            await rotation
            assert (b.statistics().rotation.epoch, metric(b, "key_rotations_total")) == (1, 1)


@pytest.mark.slow
async def test_a_rotation_passes_over_the_members_command_which_exits_and_says_why(
    tmp_path, caplog
):
    caplog.set_level(logging.INFO, "ztransport.members")
    (tmp_path / "key").write_bytes(OLD)
    # The old key stays for seconds at this interval, so that a busy observer is still told.
    slow = replace(QUICK, gossip_interval_ms=500)
    async with member("a", settings=slow) as a, trio.open_nursery() as nursery:

        async def rotate():
            await until(lambda: "observer-" in caplog.text)
            assert metric(a, "members", state="alive") == 1
            await a.rotate_key(NEW)

        nursery.start_soon(rotate)
        command = [sys.executable, "-m", "ztransport", "members", a.node.address]
        command += ["--cluster=tests", f"--key-file={tmp_path}/key"]
        ended = await trio.run_process(
            command, check=False, stdout=subprocess.DEVNULL, capture_stderr=True
        )
    text = " ".join(ended.stderr.decode().split())
    assert ended.returncode != 0
    assert "has rotated its key" in text
    assert "--key-epoch 1" in text


async def test_a_member_at_a_crashed_ones_address_stays_reachable_and_both_are_reported(
    authority, caplog
):
    caplog.set_level(logging.INFO, "ztransport.members")
    tls = {name: certificate(authority, f"{name}.example") for name in ("a", "old", "new")}
    async with member("a", tls=tls["a"], settings=FAILS_QUICKLY) as a:
        async with crashing_member("old", a, tls["old"]) as old:
            address = old.node.address
        async with member("new", a, address=address, tls=tls["new"]):
            for expected in ({"a", "new"}.issubset, {"a", "new"}.__eq__):
                await until(lambda: expected(set(names(a))))  # noqa: B023
                peer = await a.node.connect(address, pooled=False)
                assert peer.node_id == "new"
            assert f"a: member old at {address} has failed" in lines(caplog, "a", logging.WARNING)
            assert f"a: member new at {address} has joined" in lines(caplog, "a", logging.INFO)
            for kind in ("joined", "suspected", "failed"):
                assert metric(a, "member_events_total", kind=kind) >= 1


@pytest.mark.parametrize("size", [10, 740])
async def test_a_renewed_certificates_name_is_advertised_or_reported_as_too_long(
    authority, tmp_path, caplog, size
):
    chain, key = authority.issue(["first.example"]).write(tmp_path, "b")
    tls = zt.TLSConfig(certificate_chain_path=chain, private_key_path=key)
    async with (
        member("a", tls=certificate(authority, "a.example")) as a,
        member("b", a, tls=tls, properties={"k": bytes(size)}) as b,
    ):
        chain.unlink(), key.unlink()
        authority.issue(["second.and.longer.example"]).write(tmp_path, "b")
        await b.node.reload_tls()
        if size > 10:
            await until(lambda: "cannot advertise the name second." in caplog.text)
            b.update_properties({"k": bytes(10)})
        await until(lambda: len(a.members) == 2 and a.members[1].incarnation > 0)
        while True:  # a refutation raises the incarnation too
            try:
                await a.node.connect(b.node.address, pooled=False)
                break
            except zt.NameMismatch:
                await trio.sleep(0.01)
        assert a.members[1].properties == {"k": bytes(10)}


async def test_properties_take_effect_in_the_call_and_a_burst_does_not_prevent_leaving():
    async with member("a") as a:
        events = a.events()
        async with member("b", a, properties={"role": "worker"}) as b:
            for number in range(2_000):
                b.update_properties({**b.own.properties, "n": str(number)})
                assert b.own.properties == {"n": b"%d" % number, "role": b"worker"}
                if number % 100 == 0:
                    await trio.lowlevel.checkpoint()
            await until(lambda: a.members[-1].properties == b.own.properties)
        while (await anext(events)).kind != "left":
            pass


@pytest.mark.parametrize("protocol", ["zt/1", "zeebe"])
async def test_converged_returns_while_properties_keep_changing(protocol):
    chosen = {"protocol": protocol, "key": None, "sealing": "none"}
    clusters = []

    async def publish():
        for load in count():
            for cluster in clusters:
                cluster.update_properties({"load": str(load)})
            await trio.sleep(0.01)

    async with AsyncExitStack() as stack:
        for name in "abc":
            node = await stack.enter_async_context(open_node(name, protocols=("zt/1", "zeebe")))
            clusters.append(await stack.enter_async_context(join(node, *clusters[:1], **chosen)))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(publish)
            await clusters[-1].converged()
            nursery.cancel_scope.cancel()
        assert clusters[-1]._is_joined
        assert {"a", "c"} <= set(names(clusters[-1]))


@pytest.mark.parametrize("protocol", ["zt/1", "zeebe"])
async def test_closing_the_node_ends_the_wait_for_a_leave_without_an_error(protocol):
    chosen = {"protocol": protocol, "key": None, "sealing": "none"}
    protocols = ("zt/1", "zeebe")
    # At this interval, the leave is still being retransmitted when the node closes.
    slow = replace(QUICK, gossip_interval_ms=60_000)

    async def join_and_leave(node, task_status):
        async with join(node, a, settings=slow, leave_timeout=3_600, **chosen) as b:
            await until(lambda: len(a.members) == len(b.members) == 2)
            task_status.started()

    async with (
        open_node("a", protocols=protocols) as seed,
        join(seed, **chosen) as a,
        trio.open_nursery() as nursery,
        open_node("b", protocols=protocols) as node,
    ):
        await nursery.start(join_and_leave, node)


async def test_a_first_member_whose_seed_is_itself_under_a_local_name_converges():
    async with open_node("a") as node:
        seed = node.address.replace("127.0.0.1", "localhost")
        async with join(node, seeds=[seed]) as a:
            await a.converged()
            await a.rotate_key(NEW)


async def test_a_closed_membership_leaves_no_descriptor():
    async with open_node("a") as node:
        before = len(os.listdir("/proc/self/fd"))  # noqa: PTH208
        async with join(node):
            pass
        assert len(os.listdir("/proc/self/fd")) <= before  # noqa: PTH208
