"""A gateway copies the names that read a whole topic from its first broker to the others."""

from contextlib import asynccontextmanager

import pytest
import trio

import ztransport as zt
from tests.support import broker_parts, roles
from tests.support.links import linked
from tests.support.waiting import until
from ztransport.pubsub import publish, subscribe
from ztransport.topics import Topics


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch):
    monkeypatch.setattr("ztransport.pubsub._client._PAUSE_SECONDS_MAX", 0.02)
    monkeypatch.setattr("ztransport.gateway._register._WAIT_SECONDS", 0.01)


@asynccontextmanager
async def two_brokers():
    """Yield two brokers. Only the first knows ``billing``, and ``packer`` of partition 0."""
    async with (
        roles.broker(Topics(None, partitions=2)) as first,
        roles.broker(Topics(None, partitions=2), node_id="added") as added,
    ):
        for name, partition in ("billing", None), ("packer", 0):
            async with (
                roles.client(first.node.address, name) as peer,
                subscribe(peer, "jobs", partition=partition),
            ):
                pass
        yield first, added


async def wait_for_names(broker, *names):
    while set(await roles.lags(broker)) != set(names):  # noqa: ASYNC110
        await trio.sleep(0.002)


async def test_an_added_broker_keeps_its_messages_for_an_absent_reader_of_the_whole_topic():
    async with (
        two_brokers() as (first, added),
        roles.gateway(first.node.address, added.node.address, partitions=2) as gateway,
        roles.client(gateway.node.address, "mailer") as mailer,
        roles.client(gateway.node.address, "billing") as billing,
    ):
        await wait_for_names(added, "billing")
        async with subscribe(mailer, "jobs", partition=1) as jobs:
            await publish(mailer, "jobs", b"tea", partition=1)
            jobs.acknowledge(await anext(jobs))
            await jobs.unsubscribe()
        await broker_parts.expire(added)
        async with subscribe(billing, "jobs", start="latest", on_gap=pytest.fail) as jobs:
            assert (await anext(jobs)).payload == b"tea"
            jobs.acknowledge()


@pytest.mark.slow
async def test_a_start_does_not_count_before_the_first_broker_has_been_asked(caplog):
    async def read():
        async with subscribe(billing, "jobs", partition=1, start="latest") as jobs:
            assert (await anext(jobs)).payload == b"tea"
            jobs.acknowledge()

    async with two_brokers() as (first, added), linked(first.node.address) as link:
        link.cut()
        async with (
            roles.gateway(link.address, added.node.address, partitions=2) as gateway,
            roles.client(gateway.node.address, "billing") as billing,
            trio.open_nursery() as tasks,
        ):
            await publish(billing, "jobs", b"tea", partition=1)
            tasks.start_soon(read)
            await until(lambda: "cannot subscribe" in caplog.text)
            link.restore()


async def test_a_server_that_is_no_broker_gets_no_stream_from_the_gateway():
    async def echo_metadata(stream):
        subjects.append(stream.subject)
        await stream.send(" ".join(stream.metadata).encode())

    subjects, settings = [], {"cluster": roles.CLUSTER, "node_id": "other", "tls": None}
    async with roles.broker() as first, zt.open_node(roles.LOOPBACK, **settings) as other:
        other.handle_stream_prefix("", echo_metadata)
        async with (
            roles.gateway(first.node.address, other.address, partitions=2) as gateway,
            roles.client(gateway.node.address) as peer,
        ):
            await until(lambda: gateway.brokers._register._settled)
            metadata = {"partition": b"1", "subscriber_start": b"latest"}
            async with peer.open_stream("subscribe", b"jobs", metadata=metadata) as stream:
                assert b"unsettled" not in await anext(stream)
    assert subjects == ["subscribe"]


async def test_a_broker_that_does_not_trust_the_gateway_is_named_in_the_log(caplog):
    async with (
        roles.broker(Topics(None, partitions=2), gateways=["another"]) as first,
        roles.broker(Topics(None, partitions=2), node_id="added") as added,
        roles.gateway(first.node.address, added.node.address, partitions=2),
    ):
        await until(lambda: "cannot copy the subscribers' names" in caplog.text)
