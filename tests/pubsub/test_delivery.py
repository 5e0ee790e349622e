"""A delivery knows its partition, and is still a tuple of three values."""

import copy
import pickle

import pytest
import trio

import ztransport.sync
from tests.support import roles
from ztransport.pubsub import Delivery, publish, subscribe, sync
from ztransport.topics import Topics

PICKLE_OF_0_17_0 = (
    b"\x80\x04\x952\x00\x00\x00\x00\x00\x00\x00\x8c\x11ztransport.pubsub\x94\x8c\x08Delivery\x94"
    b"\x93\x94C\x03tea\x94K\x07C\x03*12\x94\x87\x94\x81\x94."
)


async def read(peer, count, **options):
    async with subscribe(peer, "jobs", hold=True, **options) as jobs:
        got = [await anext(jobs)]
        while len(got) < count:
            got += await anext(jobs.batches())
        jobs.acknowledge(*got)
    return got


async def read_blocking(peer, count, **options):
    def run():
        with (
            ztransport.sync.open_node(None, cluster=roles.CLUSTER, node_id="web", tls=None) as node,
            sync.subscribe(node.connect(address), "jobs", hold=True, **options) as jobs,
        ):
            got = [next(jobs)]
            while len(got) < count:
                got += next(jobs.batches())
            jobs.acknowledge(*got)
        return got

    address = peer.address
    return await trio.to_thread.run_sync(run)


@pytest.mark.parametrize("reader", [read, read_blocking])
@pytest.mark.parametrize(
    ("partition", "is_long", "numbers"),
    [(None, False, [0, 1, 2]), (None, True, [0, 1, 2]), (2, False, [2])],
)
async def test_a_delivery_and_its_copies_know_their_partition(
    reader, partition, is_long, numbers, monkeypatch
):
    if is_long:
        monkeypatch.setattr("ztransport.pubsub._positions.COPIED_PARTITIONS_MAX", 1)
    async with roles.served(Topics(None, partitions=3)) as (_, peer):
        for number in [0, 1, 2] * 3:
            await publish(peer, "jobs", b"%d" % number, partition=number)
        got = await reader(peer, 3 * len(numbers), partition=partition)
    places = sorted((job.partition, job.offset) for job in got)
    assert places == [(number, offset) for number in numbers for offset in range(3)]
    for job in got:
        payload, offset, position = job
        built = Delivery(payload, offset, position)
        copies = [copy.copy(job), copy.deepcopy(job), job._replace(offset=offset)]
        copies += [pickle.loads(pickle.dumps(job, protocol)) for protocol in (0, 5)]
        for each in (job, *copies):
            assert isinstance(each, Delivery)
            assert each.partition == int(payload)
            assert (each, hash(each), repr(each)) == (built, hash(built), repr(built))
        assert b"pubsub._" not in pickle.dumps(job)


def test_a_delivery_that_an_older_release_has_pickled_opens():
    job = pickle.loads(PICKLE_OF_0_17_0)
    assert (type(job), job, job.partition) == (Delivery, (b"tea", 7, b"*12"), 0)
