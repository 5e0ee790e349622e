"""The streams of the subject ``topics``. tests/cli has the commands that use them."""

import json
from contextlib import closing

import pytest

import ztransport as zt
from tests.support import roles
from tests.support.partitions import consume, fill
from tests.support.waiting import until
from ztransport._broker import wire
from ztransport.topics import Topics
from ztransport.topics._topics import table_of


async def call(peer, verb, topic=b"t", **metadata):
    metadata = {key: str(value).encode() for key, value in {"verb": verb, **metadata}.items()}
    async with peer.open_stream("topics", topic, metadata=metadata) as stream:
        return await roles.drained(stream)


async def test_a_peek_gives_each_message_the_time_of_its_batch_and_opens_no_topic():
    topics = Topics(None, topics_max=1)
    async with roles.served(topics) as (broker, peer):
        await roles.publish(peer, b"t", [b"a", b"b"])
        await roles.publish(peer, b"t", [b"c", b"d"])
        await roles.publish(peer, b"other", [b""])
        answer = await call(peer, "peek", offset=1, count=2)
        (first, early), (second, late) = map(wire.PEEKED.unpack, answer[::2])
        assert (first, second, answer[1::2], early < late) == (1, 2, [b"b", b"c"], True)
        assert (await call(peer, "peek", time=repr(late), count=9))[1::2] == [b"c", b"d"]
        assert await call(peer, "peek", b"unknown", count=1) == []
        assert [*broker._table.topics] == [b"other"]


async def test_a_drop_goes_in_steps_and_keeps_what_a_name_needs():
    partition = (topics := Topics(None, bytes_max=640_000)).partition(b"t", {})
    consume(partition, "billing")
    fill(partition, 10_000, 6)
    consume(partition, "billing", 4)
    async with roles.served(topics) as (_, peer):
        answers = [json.loads(answer) for answer in await call(peer, "drop")]
    assert [answer["deleted"] for answer in answers] == [1, 2, 3, 4, 4]
    assert (answers[-1]["kept"], consume(partition, "billing")) == (2, 4)


@pytest.mark.parametrize(
    ("verb", "metadata", "cause"),
    [
        ("eat", {}, "one of peek, move"),
        ("peek", {}, "count must be a whole number"),
        ("peek", {"count": 1, "time": "nan"}, "earliest, latest or a Unix time"),
        ("peek", {"count": 1, "offset": 2}, "no offset 2"),
        ("move", {wire.SUBSCRIBER_KEY: "nobody"}, "no subscriber 'nobody'"),
        ("move", {wire.SUBSCRIBER_KEY: "billing"}, "stop it first"),
        ("introduce", {wire.GATEWAY_KEY: ""}, "partition and brokers"),
    ],
)
async def test_a_bad_verb_is_rejected_with_its_cause(verb, metadata, cause):
    partition = (topics := Topics(None)).partition(b"t", {})
    partition.append([b"tea"])
    async with roles.served(topics) as (_, peer):
        with partition.subscribe("billing"), pytest.raises(zt.Rejected, match=cause):
            await call(peer, verb, **metadata)


@pytest.mark.parametrize("verb", ["register", "introduce"])
@pytest.mark.parametrize("is_direct", [False, True])
async def test_only_a_gateway_itself_may_copy_names(verb, is_direct):
    async with (
        roles.broker(gateways=["gateway"]) as broker,
        roles.gateway(broker.node.address) as gateway,
        roles.client((broker if is_direct else gateway).node.address) as peer,
    ):
        with pytest.raises(zt.NotAuthorized, match="only a gateway"):
            await call(peer, verb, b"", **{wire.GATEWAY_KEY: "1", "partition": 0, "brokers": 1})


async def test_an_added_brokers_later_partitions_wait_for_the_name_of_a_plain_stream(tmp_path):
    with closing(Topics(tmp_path)) as topics:
        consume(topics.partition(b"t", {}), "billing")
    added = Topics(None, partitions=4)
    with closing(Topics(tmp_path, partitions=4)) as topics:
        async with (
            roles.broker(topics) as first,
            roles.broker(added, node_id="added") as second,
            roles.gateway(first.node.address, second.node.address, partitions=4),
        ):
            await until(lambda: table_of(added).copy_mark)
            assert added.partition(b"t", {"partition": b"3"}).absent_count == 1
