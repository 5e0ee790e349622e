"""All queues of a broker share one bound on memory, and operators can see the backlog."""

import random
import resource
import weakref

import pytest
from prometheus_client import CollectorRegistry

import ztransport as zt
from tests.support import roles
from ztransport.metrics import Collector
from ztransport.pubsub import publish, subscribe
from ztransport.topics import Topics, _memory
from ztransport.topics._partition import queue_of
from ztransport.topics._topics import table_of

MESSAGE = bytes(100 - _memory.MESSAGE_OVERHEAD)
MEBIBYTE = bytes(1 << 20)


@pytest.fixture
def ten_messages(monkeypatch):
    monkeypatch.setattr(_memory, "queues_limit", lambda: 1_000)
    monkeypatch.setattr(_memory, "PARTITION_BYTES", 0)


def consume(topics, topic, messages, absent=None):
    """Have one subscriber read new messages, after another one named ``absent`` has left."""
    with topics.using(topic, {}) as partition:
        with partition.subscribe(absent):
            pass
        with partition.subscribe() as present:
            assert partition.append(messages) == len(messages)
            partition.acknowledge(present, partition.end)
    return partition


def gauges(broker, *names, **labels):
    (registry := CollectorRegistry()).register(Collector(broker.node))
    labels["node"] = "broker"
    return [registry.get_sample_value(f"ztransport_broker_{name}", labels) for name in names]


@pytest.mark.usefixtures("ten_messages")
async def test_full_memory_drops_history_then_the_largest_place_and_then_refuses(caplog):
    async with roles.served(subscriber_hold=0) as (broker, peer):
        history = consume(broker.topics, b"history", [MESSAGE] * 2)
        small = consume(broker.topics, b"small", [MESSAGE] * 2, "gone")
        large = consume(broker.topics, b"large", [MESSAGE] * 3, "gone")
        kept = []
        for _ in range(10):
            await publish(peer, "new", MESSAGE)
            kept.append((len(queue_of(history).history or ()), len(large), len(small)))
        assert kept == [(2, 3, 2)] * 3 + [(0, 3, 2)] * 2 + [(0, 0, 2)] * 3 + [(0, 0, 0)] * 2
        for _ in range(2):
            with pytest.raises(zt.Overloaded, match="more memory") as refused:
                await peer.request("publish", b"", metadata={"topic": b"other"})
            assert refused.value.retry_safe
        assert gauges(broker, "places_lost_total", reason="memory") == [2]
        consume(broker.topics, b"new", [])
        await roles.publish(peer, b"other", [MESSAGE] * 10)
    assert caplog.text.count("publishers are refused") == 1


@pytest.mark.usefixtures("ten_messages")
@pytest.mark.parametrize(("offered", "queued"), [(14, 14), (15, 15), (16, 15)])
def test_empty_messages_count_with_their_overhead(offered, queued):
    assert Topics().partition(b"jobs", {}).append([b""] * offered) == queued


@pytest.fixture
def three_topics(monkeypatch):
    """Return topics with the memory for three empty ones."""
    monkeypatch.setattr(_memory, "queues_limit", lambda: 3 * 16 * _memory.PARTITION_BYTES + 1_000)
    return Topics(partitions=16)


def test_empty_partitions_take_memory_from_the_budget_until_their_topic_is_removed(three_topics):
    for name in (b"a", b"b", b"c"):
        with three_topics.using(name, {}) as partition:
            assert partition.append([MESSAGE]) == 1
    del partition
    with pytest.raises(zt.Overloaded, match="more memory") as refused:
        three_topics.partition(b"d", {})
    assert refused.value.retry_safe
    places = weakref.ref(queue_of(consume(three_topics, b"a", [])).cursors)
    assert places() is None
    assert three_topics.partition(b"d", {}).append([MESSAGE]) == 1


def test_an_empty_topic_that_only_has_expired_places_gives_its_memory_to_a_new_one(three_topics):
    for number in range(5):
        consume(three_topics, b"%d" % number, [], "gone")
    assert table_of(three_topics)._reports.evictions["memory"] == 2


@pytest.mark.usefixtures("ten_messages")
def test_a_message_larger_than_all_memory_costs_no_place():
    partition = consume(Topics(), b"jobs", [MESSAGE], "gone")
    assert (partition.append([bytes(1_000)]), partition.absent_count) == (0, 1)


@pytest.mark.usefixtures("ten_messages")
async def test_a_stalled_subscriber_that_fills_the_memory_does_not_block_other_topics():
    async with (
        roles.served(credit_timeout=0, subscriber_hold=0) as (broker, peer),
        subscribe(peer, "stalled"),
    ):
        await peer.request("epoch", b"")
        partition = broker.topics.partition(b"stalled", {})
        with partition.subscribe() as present:
            partition.acknowledge(present, partition.append([MESSAGE] * 10))
            await publish(peer, "other", MESSAGE)
        assert gauges(broker, "subscribers_cut_off_total", reason="queue_full") == [1]


@pytest.mark.usefixtures("ten_messages")
@pytest.mark.parametrize("seed", range(5))
def test_the_budget_counts_exactly_what_queues_and_histories_hold(seed):
    pick, topics = random.Random(seed), Topics(queue_messages_max=6)
    for _ in range(300):
        if pick.random() < 0.1:
            table_of(topics).keep_history(True)
        with topics.using(pick.choice([b"a", b"b", b"c"]), {}) as partition:
            partition.append([bytes(pick.randrange(50)) for _ in range(pick.randrange(4))])
            name, position = pick.choice(["x", "y", None]), pick.choice([0, None, None])
            with queue_of(partition).subscribe(name, float("inf"), position, None) as reader:
                partition.acknowledge(reader, pick.choice([reader.offset, partition.end]))
        held = [message for one in topics for message in one.read(one.begin, 99)]
        held += [
            message for one in topics if queue_of(one).history for message in queue_of(one).history
        ]
        assert 1_000 - sum(len(one) + 64 for one in held) == table_of(topics).budget.free >= 0
        for name, offset in queue_of(partition).cursors.awaited().items():
            assert queue_of(partition).retained_bytes()[name] == sum(
                len(x) + 64 for x in partition.read(offset, 99)
            )


@pytest.mark.parametrize(
    ("group", "mount", "files", "expected"),
    [
        ("0::/", "/ cgroup2", {"memory.max": "100"}, [100]),
        ("0::/a/b", "/ cgroup2", {"a/b/memory.max": "max", "a/memory.max": "200"}, [200]),
        ("3:cpu:/x\n4:memory:/a", "/ cgroup", {"a/memory.limit_in_bytes": "300"}, [300]),
        ("4:memory:/docker/a", "/docker/a cgroup", {"memory.limit_in_bytes": "400"}, [400]),
        ("0::/", "/ cgroup2", {"memory.max": "max", "memory.high": "500"}, [500]),
        ("4:memory:/", "/ cgroup", {"memory.stat": "rss 1\nhierarchical_memory_limit 600"}, [600]),
        ("", "/ ext4", {"memory.max": "100"}, []),
    ],
)
def test_the_limits_of_a_cgroup_and_its_ancestors_are_found(
    tmp_path, group, mount, files, expected
):
    root, kind = mount.split()
    directory = str(tmp_path).replace(" ", r"\040")
    mounts = f"30 20 0:26 {root} {directory} rw shared:4 - {kind} none rw"
    for name, text in {**files, "cgroup": group, "mountinfo": mounts}.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text + "\n")
    assert list(_memory.cgroup_limits(tmp_path)) == expected


@pytest.mark.parametrize(
    ("cgroup", "data", "expected"), [([400], 800, 300), ([800], 400, 300), ([], -1, 7_500)]
)
def test_queues_get_three_quarters_of_the_least_limit(monkeypatch, cgroup, data, expected):
    monkeypatch.setattr(_memory, "cgroup_limits", lambda: cgroup)
    monkeypatch.setattr(resource, "getrlimit", {resource.RLIMIT_DATA: (data, -1)}.get)
    monkeypatch.setattr("os.sysconf", lambda _: 100)
    assert _memory.queues_limit() == expected


def test_an_absent_subscriber_that_holds_over_256_mib_in_all_is_logged_once(caplog, monkeypatch):
    monkeypatch.setattr(_memory, "queues_limit", lambda: 1 << 30)
    topics = Topics()
    consume(topics, b"other", [MEBIBYTE] * 51, "modest")
    for number in range(7):
        consume(topics, b"%d" % number, [MEBIBYTE] * 51, "pod-7")
        assert len(caplog.records) == (number >= 5)
    assert "'pod-7' retains 307 MiB" in caplog.text
    assert "--subscriber-grace" in caplog.text


async def test_the_backlog_is_in_the_gauges_and_what_is_lost_at_exit_in_the_log(caplog):
    async with roles.served() as (broker, peer):
        consume(broker.topics, b"read", [b"abc"] * 7)
        for topic in (b"a", b"b"):
            consume(broker.topics, topic, [b"abc"], "gone")
        await roles.publish(peer, b"unread", [b"abc"] * 3)
        names = "queued_messages", "queued_bytes", "topics", "absent_subscribers"
        assert gauges(broker, *names) == [5, 15, 4, 1]
    assert caplog.messages == [
        "3 undelivered messages are lost",
        "2 messages that only absent subscribers lack are dropped",
    ]


async def test_topics_that_outlive_their_broker_are_not_called_lost(caplog):
    async with roles.served(Topics()) as (_, peer):
        await publish(peer, "unread", b"")
    assert caplog.messages == []


async def test_a_refused_topic_is_logged_once_with_the_unread_ones(caplog):
    async with roles.served(Topics(topics_max=1)) as (_, peer):
        await publish(peer, "unread", b"")
        for topic in ("second", "third"):
            with pytest.raises(zt.LimitExceeded):
                await publish(peer, topic, b"")
    (line,) = caplog.messages
    assert all(word in line for word in ("'second'", "--topics-max", "'unread'"))
