"""`loopback_broker` serves a test on each event loop."""

import asyncio
import threading

import pytest

import ztransport as zt
from tests.support.backends import asyncio_only, every_backend
from ztransport.pubsub import publish, subscribe
from ztransport.testing import loopback_broker, loopback_cluster


@every_backend
async def test_a_test_publishes_and_subscribes_at_its_own_broker(backend):
    async with loopback_broker() as broker, loopback_cluster(["shop"]) as (shop,):
        peer = await shop.connect(broker.node.address)
        assert await publish(peer, "orders", b"tea") == 0
        async with subscribe(peer, "orders") as orders:
            assert (await anext(orders)).payload == b"tea"
            orders.acknowledge()


@every_backend
async def test_an_error_of_the_brokers_start_is_raised(backend):
    with pytest.raises(zt.ConfigurationError, match="subscriber_hold"):
        async with loopback_broker(subscriber_hold=-1):
            pass


@every_backend
async def test_a_failing_test_gets_its_own_exception_and_stops_the_broker(backend):
    with pytest.raises(KeyError):  # noqa: PT012
        async with loopback_broker() as broker:
            address = broker.node.address
            raise KeyError
    async with loopback_cluster(["shop"]) as (shop,):
        with pytest.raises(zt.ConnectFailed):
            await shop.connect(address, wait=0)


@asyncio_only
async def test_a_cancelled_start_leaves_no_thread(backend):
    async def hold():
        async with loopback_broker():
            await asyncio.Event().wait()

    before = set(threading.enumerate())
    task = asyncio.create_task(hold())
    await asyncio.sleep(0)
    (thread,) = [one for one in set(threading.enumerate()) - before if one.name == "trio"]
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    thread.join(30)
    assert not thread.is_alive()
