"""A program's own streams behave through the gateway as they do without it."""

import itertools
from contextlib import asynccontextmanager

import pytest
import trio

import ztransport as zt
from tests.support import roles
from tests.support.waiting import until
from ztransport.testing import crash

both_ways = pytest.mark.parametrize("is_direct", [True, False], ids=["direct", "gateway"])
JOBS = [b"a", b"b", b"c"]


@asynccontextmanager
async def connected(handler, is_direct=False, subject="jobs", **settings):
    """Yield a worker's node, and its peer that leads to a broker with the stream ``jobs``."""
    async with (
        roles.broker() as broker,
        roles.gateway(broker.node.address, **settings) as gateway,
        zt.open_node(None, cluster=roles.CLUSTER, node_id="worker", tls=None) as worker,
    ):
        broker.node.handle_stream(subject, handler)
        yield worker, await worker.connect((broker if is_direct else gateway).node.address)


async def echo_metadata(stream):
    await stream.send_many([f"{key}=".encode() + value for key, value in stream.metadata.items()])


@both_ways
async def test_a_download_has_its_payload_its_metadata_and_its_end(is_direct):
    async def download(stream):
        await stream.send(stream.payload)
        await echo_metadata(stream)

    async with (
        connected(download, is_direct) as (_, peer),
        peer.open_stream("jobs", b"16", metadata={"queue": b"mail"}) as stream,
    ):
        assert await roles.drained(stream) == [b"16", b"queue=mail"]


@both_ways
async def test_an_upload_is_acknowledged_and_gets_its_receipt(is_direct):
    async def count(stream):
        return b"%d" % len(await roles.drained(stream))

    async with connected(count, is_direct) as (_, peer), peer.open_stream("jobs") as stream:
        await stream.send_many(JOBS)
        stream.finish()
        assert (await roles.drained(stream), stream.acknowledged_count) == ([b"3"], 3)


@both_ways
@pytest.mark.parametrize("end", ["crash", "leave", "raise"])
async def test_the_broker_learns_exactly_what_a_worker_has_processed(is_direct, end):
    streams, ended = [], trio.Event()

    async def push(stream):
        streams.append(stream)
        try:
            await stream.send_many(JOBS)
            await stream.acknowledged(3)
        finally:
            ended.set()

    async with connected(push, is_direct) as (worker, peer):
        stream = await peer.open_stream("jobs")
        assert [await anext(stream) for _ in JOBS] == JOBS
        await until(lambda: streams[0].acknowledged_count == 2)
        if end == "crash":
            crash(worker)
        else:
            stream.close() if end == "leave" else stream.reset(zt.Rejected(1, "failed"))
        await ended.wait()
        assert streams[0].acknowledged_count == 2


@pytest.mark.parametrize(
    ("subject", "end"),
    [
        *itertools.product(["jobs", "subscribe"], ["reset", "close", "raise", "crash"]),
        ("jobs", "finish and reset"),
    ],
)
async def test_a_handler_learns_why_its_client_has_ended_a_stream_as_it_does_directly(subject, end):
    async def push(stream):
        await stream.send_many(JOBS)
        try:
            await stream.acknowledged(3)
        except zt.Error as error:
            errors.append((type(error), None if end == "crash" else error.text))

    errors = []
    for is_direct in (True, False):
        async with connected(push, is_direct, subject) as (worker, peer):
            count, stream = len(errors), await peer.open_stream(subject)
            await anext(stream)
            if end == "crash":
                crash(worker)
            elif end == "close":
                stream.close()
            elif end == "raise":
                await stream.__aexit__(KeyError, KeyError(), None)
            else:
                if end == "finish and reset":
                    stream.finish()
                stream.reset(zt.Rejected(409, "the file has changed"))
            await until(lambda count=count: len(errors) > count)
    assert errors[1] == errors[0]


@both_ways
@pytest.mark.parametrize(
    ("subject", "error"),
    [("jobs", zt.Rejected), ("misspelt", zt.NoHandler), ("zt/x", zt.NoHandler)],
)
async def test_a_streams_error_reaches_the_client(is_direct, subject, error):
    async def refuse(_):
        raise zt.Rejected(7, "no such queue")

    async with connected(refuse, is_direct) as (_, peer):
        with pytest.raises(error) as caught:
            await anext(await peer.open_stream(subject))
        assert caught.value.retry_safe == (error is zt.NoHandler)


async def test_no_client_passes_for_another_or_for_a_gateway_on_any_subject():
    async with connected(echo_metadata, gateways=["outer"]) as (_, peer):
        with pytest.raises(zt.NotAuthorized):
            await anext(await peer.open_stream("jobs", metadata={"subscriber_node_id": b"other"}))
        async with peer.open_stream("jobs", metadata={"gateway_token": b"forged"}) as stream:
            assert await roles.drained(stream) == []


async def test_a_unary_grpc_call_still_reaches_a_brokers_request_handler():
    async with (
        roles.broker() as broker,
        roles.gateway(broker.node.address, protocols=("zt/1", "grpc")) as gateway,
        zt.open_node(None, cluster=roles.CLUSTER, node_id="client", tls=None) as client,
    ):
        broker.node.handle("shop.Orders/Place", lambda message: message.payload.upper())
        peer = await client.connect(gateway.node.address, protocol="grpc")
        assert await peer.request("shop.Orders/Place", b"tea") == b"TEA"


@both_ways
async def test_the_backlog_of_a_paused_reader_stays_at_the_broker(is_direct):
    streams = []

    async def push(stream):
        streams.append(stream)
        await stream.send_many(20 * [bytes(65_536)])

    async with connected(push, is_direct) as (_, peer), peer.open_stream("jobs") as stream:
        await until(lambda: streams and streams[0].sent_count >= 4)
        for _ in range(5):  # Any credit of the gateway reaches the broker meanwhile.
            await peer.request("epoch", b"")
        assert streams[0].sent_count == 4  # The first window holds 256 KiB.
        assert len(await roles.drained(stream)) == 20
