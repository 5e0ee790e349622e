"""The client keeps working after an asyncio program has cancelled all its tasks."""

import asyncio

import pytest
import trio

from tests.support import roles
from tests.support.backends import AsyncioBackend
from ztransport.pubsub import publish, subscribe
from ztransport.topics import Topics


@pytest.mark.parametrize("partition", [1, "all"])
async def test_a_last_publish_read_and_unsubscribe_work_in_finally(partition):
    async def service():
        async with (
            roles.client(gateway.node.address) as peer,
            subscribe(peer, "jobs", partition=partition) as jobs,
        ):
            opening = asyncio.create_task(publish(peer, "other", b"", partition=1))
            await asyncio.sleep(0)
            for task in asyncio.all_tasks():
                task.cancel()
            with pytest.raises(asyncio.CancelledError):
                await anext(jobs)
            for offset in range(2):
                assert await publish(peer, "jobs", b"last", partition=1) == offset
                assert (await anext(jobs)).offset == offset
                jobs.acknowledge()
            await jobs.unsubscribe()
            assert opening.cancelled()

    async with (
        roles.broker(topics := Topics(None, partitions=2)) as broker,
        roles.gateway(*[broker.node.address] * 2, partitions=2) as gateway,
    ):
        await trio.to_thread.run_sync(AsyncioBackend().run, service)
        assert not any(one.absent_count or one.subscribers_count for one in topics)


async def test_closing_the_last_node_of_a_loop_ends_the_calls_that_wait_for_a_lane():
    async def service():
        async with roles.client(broker.node.address) as peer:
            calls = [asyncio.create_task(publish(peer, "jobs", b"")) for _ in range(99)]
            await asyncio.sleep(0)
        errors = await asyncio.gather(*calls, return_exceptions=True)
        assert {one.retry for one in errors} == {"not_started"}

    async with roles.broker(drain_timeout=0) as broker:
        broker.node._handle("zt/lane", lambda _: trio.Event().wait(), True)
        await trio.to_thread.run_sync(AsyncioBackend().run, service)
