"""Gateways that disagree with a broker, or with each other, hide no confirmed message."""

from contextlib import asynccontextmanager

import pytest
import trio
import trio.lowlevel

import ztransport as zt
from tests.support import roles
from tests.support.waiting import until
from ztransport._broker import wire
from ztransport._broker.layouts import Layout
from ztransport.pubsub import publish, subscribe
from ztransport.topics import Topics


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch):
    monkeypatch.setattr("ztransport.pubsub._client._PAUSE_SECONDS_MAX", 0.02)


async def refusals(peer, partition):
    """Return the texts with which a request and a stream that publish are refused."""
    metadata, texts = {"topic": b"jobs", "partition": b"%d" % partition}, []
    with pytest.raises(zt.Error) as request:
        await peer.request("publish", b"", metadata=metadata)
    with pytest.raises(zt.Error) as stream:
        await anext(await peer.open_stream("publish", b"jobs", metadata=metadata))
    for error in request.value, stream.value:
        assert error.retry_safe
        texts.append(error.text)
    return texts


@asynccontextmanager
async def misordered():
    """Yield two brokers, and the clients of two gateways that list them in opposite orders."""
    async with (
        roles.broker(Topics(None, partitions=4), node_id="b0") as b0,
        roles.broker(Topics(None, partitions=4), node_id="b1") as b1,
        roles.gateway(b0.node.address, b1.node.address, partitions=4, node_id="right") as right,
        roles.gateway(b1.node.address, b0.node.address, partitions=4, node_id="wrong") as wrong,
        roles.client(right.node.address, "billing") as billing,
        roles.client(wrong.node.address, "audit") as audit,
    ):
        await until(lambda: all(len(one._layouts._layouts) == 2 for one in (b0, b1)))
        yield (b0, b1), billing, audit


async def test_a_broker_with_other_partitions_refuses_only_its_own():
    async with (
        roles.broker(Topics(None, partitions=2)) as good,
        roles.broker(Topics(None, partitions=4)) as bad,
        roles.gateway(good.node.address, bad.node.address, partitions=2) as gateway,
        roles.client(gateway.node.address) as peer,
        subscribe(peer, "jobs") as jobs,
    ):
        for text in await refusals(peer, 1):
            assert "has 2 partitions, but the broker 'broker' has 4" in text
        await publish(peer, "jobs", b"tea", partition=0)
        assert (await anext(jobs)).payload == b"tea"
        assert await peer.request("epoch", b"", metadata={"partition": b"1"}) == bad.topics.epoch
        assert list(bad.topics) == []


@pytest.mark.parametrize("has_inner_gateway", [False, True])
async def test_a_publish_that_overtakes_its_gateways_layout_is_refused(
    has_inner_gateway, monkeypatch
):
    async def never(*_):
        await trio.sleep_forever()

    monkeypatch.setattr("ztransport._broker.layouts._announce", never)
    async with (
        roles.broker(Topics(None, partitions=4)) as broker,
        roles.gateway(broker.node.address, partitions=4) as inner,
        roles.gateway((inner if has_inner_gateway else broker).node.address) as wrong,
        roles.gateway(inner.node.address, partitions=4) as right,
        roles.client(wrong.node.address) as refused,
        roles.client(right.node.address) as served,
    ):
        for text in await refusals(refused, 0):
            assert "has 1 partitions" in text
        for _ in range(2):  # The second call has a lane.
            with pytest.raises(ConnectionError, match="has 1 partitions"):
                await publish(refused, "jobs", b"", timeout=0.2)
        assert await publish(served, "jobs", b"") == 0


async def test_an_inner_gateway_refuses_an_outer_one_with_other_partitions():
    async with (
        roles.broker(Topics(None, partitions=4)) as broker,
        roles.gateway(broker.node.address, partitions=4, node_id="inner") as inner,
        roles.gateway(inner.node.address) as outer,
        roles.client(outer.node.address) as peer,
    ):
        for text in await refusals(peer, 0):
            assert "has 1 partitions, but the gateway 'inner' has 4" in text
        with pytest.raises(ConnectionError, match="same partitions"):
            await anext(await peer.open_stream("subscribe", b"jobs"))


async def test_a_publish_that_would_miss_a_subscriber_is_refused_and_no_other():
    async with misordered() as (_, right, wrong):
        async with subscribe(right, "jobs") as jobs:
            for text in await refusals(wrong, 1):
                assert "nobody reads partition 1 of 'jobs' at the broker 'b0'" in text
            await publish(wrong, "other", b"")
            await publish(right, "jobs", b"tea", partition=1)
            assert (await anext(jobs)).payload == b"tea"
            jobs.acknowledge()
            await jobs.unsubscribe()
        async with subscribe(wrong, "jobs") as jobs:
            await publish(wrong, "jobs", b"coffee", partition=1)
            assert (await anext(jobs)).payload == b"coffee"


async def test_hidden_messages_raise_once_for_each_name_although_two_brokers_have_some():
    async with misordered() as (brokers, right, wrong):
        for number in range(4):
            await publish(wrong, "jobs", b"", partition=number)
        with pytest.raises(zt.Rejected, match=r"unread messages are in partition \d") as caught:
            async with subscribe(right, "jobs"):
                pass
        assert any(one.node.address in caught.value.text for one in brokers)
        async with subscribe(right, "jobs"):
            pass
        async with roles.client(right.address, "shipping") as other:
            with pytest.raises(zt.Rejected, match="the gateway 'right'"):
                await anext(
                    await other.open_stream("subscribe", b"jobs", metadata={"partition": b"0"})
                )


@pytest.mark.parametrize("pause", [0, 0.05], ids=["looking ahead", "reading to the end"])
async def test_a_running_subscriber_learns_of_a_message_that_only_another_gets(pause, monkeypatch):
    monkeypatch.setattr("ztransport.pubsub._source.Source.jittered_pause", lambda _: pause)
    async with (
        misordered() as (_, right, wrong),
        subscribe(right, "jobs") as served,
        subscribe(wrong, "jobs") as misled,
    ):
        await publish(right, "jobs", b"tea")
        assert (await anext(served)).payload == b"tea"
        with pytest.raises(zt.Rejected, match="partition 0 of 'jobs' at the broker 'b0'"):
            await anext(misled)


@pytest.mark.parametrize("spelling", ["127.0.0.1", "localhost"])
async def test_a_broker_may_have_several_numbers(spelling):
    async with roles.served(Topics(None, partitions=2)) as (broker, direct):
        addresses = broker.node.address, broker.node.address.replace("127.0.0.1", spelling)
        await publish(direct, "jobs", b"", partition=1)
        async with (
            roles.gateway(*addresses, partitions=2) as gateway,
            roles.client(gateway.node.address) as peer,
            subscribe(peer, "jobs", partition=0),
        ):
            assert await publish(direct, "jobs", b"", partition=1, timeout=None) == 1


@pytest.mark.parametrize(
    ("other", "agrees"),
    [
        (Layout(4, 0, ("a", "")), True),
        (Layout(4, 0, ("a", "c")), False),
        (Layout(4, 0, ("a", "b", "")), False),
        (Layout(4, 1, ("", "")), False),
        (Layout(2, 0, ("a", "b")), False),
    ],
)
def test_layouts_agree_if_they_differ_only_in_unreachable_brokers(other, agrees):
    own = Layout(4, 0, ("a", "b"))
    assert own.agrees_with(other) == other.agrees_with(own) == agrees


def test_the_query_for_partitions_needs_just_its_two_documented_keys():
    assert wire.is_partitions_query({"partition": b"all", "with_partitions": b""})
    assert not wire.is_partitions_query({"partition": b"all"})


async def test_a_gateway_starts_unless_every_broker_is_refused(caplog):
    async with (
        roles.broker(Topics(None, partitions=2)) as good,
        roles.broker(cluster="another") as bad,
    ):
        addresses = good.node.address, bad.node.address
        async with roles.gateway(*addresses, partitions=2) as gateway:
            assert isinstance(gateway.brokers.away[1], zt.WrongCluster)
            async with roles.client(gateway.node.address) as peer:
                await roles.publish(peer, b"jobs", [b"tea"])
        assert f"cannot reach broker {bad.node.address}" in caplog.text
        async with roles.gateway(bad.node.address, "unix:/nowhere") as gateway:
            assert len(gateway.brokers.away) == 2
        with pytest.raises(zt.WrongCluster):
            async with roles.gateway(*addresses, cluster="third"):
                pass
