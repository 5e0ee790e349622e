"""``topics_max`` bounds the open topics, and forgets nothing."""

import pytest

import ztransport as zt
from tests.support.partitions import consume, fill
from ztransport.topics._topics import table_of
from ztransport.topics._upkeep import Upkeep


def use(topics, topic, names="", unread=0):
    with topics.using(topic, {}) as partition:
        for name in names:
            consume(partition, name)
        fill(partition, 10, unread)


def existing(topics):
    table = table_of(topics)
    return [name for name in table.names(b"") if table.look_at(name)]


@pytest.mark.parametrize(("names", "unread"), [("", 2), ("a", 0), ("ab", 0)])
def test_a_closed_topic_keeps_its_names_and_unread_messages(opened, names, unread):
    topics = opened(topics_max=1)
    use(topics, b"kept", names, unread)
    use(topics, b"new")
    use(topics, b"newer")
    if opened.directory:
        topics = opened(topics_max=1)
    assert existing(topics) == [b"kept", b"newer"]
    assert b"kept" not in table_of(topics).topics
    partition = topics.partition(b"kept", {})
    assert (partition.absent_count, len(partition.read(0, 9))) == (len(names), unread)


def test_a_topic_with_a_backlog_stays_open(opened):
    topics = opened(topics_max=1)
    use(topics, b"kept", "a", 1)
    with pytest.raises(zt.LimitExceeded, match="topics_max"):
        use(topics, b"new")


def test_a_topic_that_retains_much_is_the_last_to_be_closed(opened):
    topics = opened(topics_max=2, retention=3_600)
    with topics.using(b"large", {}) as partition:
        fill(partition, 1 << 20, 5)
        consume(partition, "billing")
    for opened.seconds in 1, 2, 3:
        use(topics, b"reply-%d" % opened.seconds, "web")
    assert len(topics.partition(b"large", {})) == 5


def test_closed_topics_get_half_of_the_budget_and_the_refusal_names_the_cure(opened):
    topics = opened(topics_max=1, bytes_max=20 << 10)
    for number in range(11):
        use(topics, b"%d" % number, "a")
    with pytest.raises(zt.LimitExceeded, match="11 idle topics.*--live.*--subscriber-grace"):
        use(topics, b"one more", "a")
    use(topics, b"0", unread=1)


def test_all_topics_are_found_in_order_over_several_pages(opened, monkeypatch):
    monkeypatch.setattr("ztransport.topics._table._PAGE_TOPICS", 3)
    topics = opened(topics_max=2)
    for name in b"ebadcgfhi":
        use(topics, bytes([name]), "a")
    use(topics, b"c")
    assert b"".join(existing(topics)) == b"abcdefghi"


@pytest.mark.parametrize(("seconds", "left"), [(9, [b"reply"]), (11, [])])
async def test_the_grace_reaches_closed_topics(opened, seconds, left):
    topics = opened(topics_max=1, grace=10)
    use(topics, b"reply", "web")
    topics.partition(b"z", {})
    opened.seconds = seconds
    await Upkeep(table_of(topics)).run()
    assert existing(topics) == [*left, b"z"]


async def test_closed_topics_that_become_live_give_their_space_back(on_disk):
    topics = on_disk(topics_max=1)
    for name in b"dead", b"prices.1", b"prices.2", b"z":
        use(topics, name, unread=1)
    topics = on_disk(topics_max=1, live=["prices.*"])
    await Upkeep(table_of(topics)).run()
    assert existing(topics) == [b"dead", b"z"]


def test_fewer_partitions_are_checked_in_closed_topics_too(on_disk):
    topics = on_disk(topics_max=1, partitions=2)
    with topics.using(b"t", {"partition": b"1"}) as partition:
        partition.append([b"unread"])
    use(topics, b"z")
    with pytest.raises(zt.ConfigurationError, match="partition 1 of 't'"):
        on_disk(topics_max=1)
    topics = on_disk(topics_max=1, partitions=2)
    with topics.using(b"t", {"partition": b"1"}) as partition:
        consume(partition, "worker")
    use(topics, b"z")
    assert existing(on_disk(topics_max=1)) == [b"z"]


def test_no_id_of_a_closed_partition_is_used_again(on_disk):
    topics = on_disk(topics_max=1)
    use(topics, b"first", unread=1)
    use(topics, b"second", unread=2)
    table_of(topics)._last_id = 0
    use(topics, b"third", unread=3)
    topics = on_disk()
    assert [len(topics.partition(name, {})) for name in existing(topics)] == [1, 2, 3]


@pytest.mark.parametrize("live", ["prices.*", None, [""], [7]])
def test_bad_patterns_of_live_topics_are_refused(opened, live):
    with pytest.raises(zt.ConfigurationError, match="live"):
        opened(live=live)
