"""A partition, checked against a model under random operations, and its public interface."""

import random
from array import array

import pytest
import trio
import trio.testing

import ztransport as zt
from tests.support import roles
from tests.support.partitions import consume, fill
from ztransport.broker import open_broker
from ztransport.pubsub import publish
from ztransport.topics import Topics
from ztransport.topics._topics import table_of
from ztransport.topics._upkeep import Upkeep


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_a_partition_keeps_all_that_a_name_lacks_and_admits_exactly_its_limits(opened, seed):
    chance, taken, offsets, consumed = random.Random(seed), [], {}, 0
    settings = {"queue_messages_max": 7, "queue_bytes_max": 40, "bytes_max": 20_000, "retention": 0}
    topics = opened(**settings)
    for _ in range(300):
        partition, name = topics.partition(b"t", {}), chance.choice("abc")
        floor = min([consumed, *offsets.values()])
        assert partition.read(floor, 99) == taken[floor:]
        assert partition.end == len(taken)
        if (step := chance.random()) < 0.5:
            batch = [chance.randbytes(chance.randrange(12)) for _ in range(chance.randrange(9))]
            queues = [taken[floor:] + batch[:count] for count in range(len(batch) + 1)]
            fitting = sum(len(one) <= 7 and sum(map(len, one)) <= 40 for one in queues) - 1
            assert partition.append(batch) == fitting
            taken += batch[:fitting]
        elif step < 0.95:
            count, leaves = chance.randrange(9), step > 0.85
            start = offsets.get(name, consumed)
            assert consume(partition, name, count, leaves=leaves) == start
            offsets[name] = min(start + count, len(taken))
            consumed = max(consumed, offsets.pop(name) if leaves else offsets[name])
        elif opened.directory:
            topics = opened(**settings)


def test_a_large_batch_is_split_and_reads_back_from_any_offset(opened):
    partition, batch = opened().partition(b"t", {}), [bytes([n]) * 300_000 for n in range(9)]
    assert partition.append([*batch, b""]) == 10
    assert [partition.read(offset, 2) for offset in (0, 4, 8, 10)] == [
        *(batch[:2], batch[4:6], [batch[8], b""], [])
    ]


@pytest.mark.parametrize(("seconds", "start"), [(3_599, 0), (3_601, 1), (7_201, 2)])
def test_a_new_name_gets_what_is_recent_or_unacknowledged(opened, seconds, start):
    partition = opened(retention=3_600).partition(b"t", {})
    partition.append([b"old"])
    opened.seconds = 3_000
    partition.append([b"recent", b"unread"])
    consume(partition, "billing", 2)
    opened.seconds = seconds
    assert consume(partition, "mailer") == start


def test_a_subscriber_without_a_name_consumes_and_leaves_no_offset(opened):
    partition = opened(queue_messages_max=2).partition(b"t", {})
    assert fill(partition) == 2
    with partition.subscribe() as subscription:
        assert (subscription.offset, partition.subscribers_count) == (0, 1)
        partition.acknowledge(subscription, 1)
    assert (partition.absent_count, fill(partition)) == (0, 1)


def test_a_name_is_refused_while_it_is_in_use(opened):
    partition = opened().partition(b"t", {})
    with partition.subscribe("a"), pytest.raises(zt.Rejected, match="already reads"):
        consume(partition, "a")


async def test_wait_beyond_returns_once_its_offset_is_stored(opened):
    partition = opened().partition(b"t", {})
    async with trio.open_nursery() as nursery:
        for offset in range(3):
            nursery.start_soon(partition.wait_beyond, offset)
        for waiting in (3, 2, 1):
            await trio.testing.wait_all_tasks_blocked()
            assert len(nursery.child_tasks) == waiting
            partition.append([b"x"])


async def test_a_message_on_disk_is_readable_only_once_it_is_stored(tmp_path):
    async with roles.broker(Topics(tmp_path)) as broker:
        partition = broker.topics.partition(b"t", {})
        partition.append([b"tea"])
        assert (partition.end, partition.read(0, 1)) == (1, [])
        await broker.topics.partition(b"t", {}).stored()
        assert partition.read(0, 1) == [b"tea"]


def test_a_bound_may_be_written_as_a_float():
    partition = Topics(None, queue_messages_max=1e1, bytes_max=1e6).partition(b"t", {})
    assert [partition.append([b""] * 6) for _ in range(3)] == [6, 4, 0]


def test_the_error_for_a_missing_store_shows_both_cures():
    cures = r'Topics\("DIRECTORY"\).*Topics\(None\)'
    with pytest.raises(TypeError, match=cures):
        Topics(partitions=2)
    with pytest.raises(TypeError, match=cures):
        open_broker(None, cluster="c", node_id="b", tls=None)
    with pytest.raises(zt.ConfigurationError, match=cures):
        Topics("")


def test_a_removed_partition_accepts_no_message_and_its_offsets_are_not_used_again(opened):
    topics = opened(topics_max=1)
    with topics.using(b"a", {}) as removed:
        removed.append([b"1", b"2"])
        with pytest.raises(zt.LimitExceeded, match="topics_max"):
            topics.partition(b"b", {})
        consume(removed, "only", leaves=True)
    with topics.using(b"b", {}) as partition:
        assert partition.end == 2
    with pytest.raises(zt.Closed, match="is removed"):
        removed.append([b"3"])


def test_absent_names_are_bounded_and_none_is_forgotten(opened):
    partition = opened(subscriptions_max=3).partition(b"t", {})
    for number in range(9):
        consume(partition, f"once-{number}", leaves=True)
    for name in "abc":
        consume(partition, name)
    with pytest.raises(zt.Overloaded, match="3 absent subscribers"):
        consume(partition, "d")
    assert sorted(partition._log.subscribers.names) == ["a", "b", "c"]


async def test_a_broker_ends_while_another_node_of_its_loop_stays_open(opened):
    async with zt.open_node(None, cluster="c", node_id="other", tls=None):
        topics = opened()
        for offset in range(2):
            async with roles.served(topics) as (_, peer):
                assert await publish(peer, "t", b"tea") == offset


def test_a_buffer_is_copied_and_anything_else_is_refused_before_it_reaches_a_commit(opened):
    partition, buffer = opened().partition(b"t", {}), array("H", [1, 1])
    for batch in ["text"], b"no list":
        with pytest.raises(TypeError):
            partition.append(batch)
    partition.append([buffer])
    buffer[0] = 0
    assert partition.read(0, 9) == [array("H", [1, 1]).tobytes()]


async def test_an_empty_topic_is_removed_unless_it_is_live(opened):
    topics = opened(retention=0, live=["prices"])
    for name in b"prices", b"orders":
        with topics.using(name, {}) as partition:
            partition.append([b"tea"])
            consume(partition, "once", leaves=True)
    upkeep = Upkeep(table_of(topics))
    for _ in range(60):
        await upkeep.run()
    assert [(one._log.topic, one.begin, one.end) for one in topics] == [(b"prices", 1, 1)]


def test_a_foreign_position_is_refused_where_a_name_has_unsubscribed(opened):
    partition = opened(retention=3_600).partition(b"t", {})
    fill(partition, count=2)
    consume(partition, "billing", leaves=True)
    with pytest.raises(zt.Rejected, match="not from partition 0"):
        partition._log.check_position("billing", 2, stamp=7)
