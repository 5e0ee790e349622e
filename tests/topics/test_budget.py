"""The budget that all topics share, and the timers that give up on a name."""

import math

import pytest

from tests.support.partitions import consume, fill
from ztransport.topics._topics import table_of
from ztransport.topics._upkeep import expire

BUDGET = 40_000


def refusal(topics, partition):
    return str(table_of(topics).budget.refusal(partition._log))


def test_a_topic_gets_half_of_what_is_left_and_its_refusal_names_the_laggard(opened):
    topics = opened(bytes_max=BUDGET)
    orders, cost = topics.partition(b"orders", {}), 1_000 + table_of(topics).store.overhead
    consume(orders, "billing")
    count = fill(orders)
    assert count == BUDGET // 2 // cost
    assert fill(topics.partition(b"results", {})) == (BUDGET - count * cost) // 2 // cost
    assert f"{count} messages wait for 'billing'" in refusal(topics, orders)
    assert "orders --forget billing" in refusal(topics, orders)
    assert "results --drop-unread" in refusal(topics, topics.partition(b"results", {}))


def test_acknowledged_messages_of_any_topic_give_way_to_new_ones(opened):
    topics = opened(bytes_max=BUDGET, retention=3_600)
    old, new = topics.partition(b"old", {}), topics.partition(b"new", {})
    count = fill(old)
    consume(old, "billing")
    assert (len(old), fill(new), len(old)) == (count, count, 0)


async def test_only_what_is_both_old_and_acknowledged_by_all_expires(opened):
    topics = opened(retention=10)
    partition, table = topics.partition(b"t", {}), table_of(topics)
    fill(partition, count=3)
    consume(partition, "slow", 2)
    consume(partition, "fast")
    for opened.seconds, begin in (9, 0), (11, 2):
        await expire(table)
        assert partition.begin == begin


async def test_expiry_looks_at_few_batches_beyond_the_expired_ones(opened, monkeypatch):
    topics = opened(retention=10)
    partition, table, seen = topics.partition(b"t", {}), table_of(topics), []
    fill(partition, count=2)
    opened.seconds = 5
    fill(partition, count=20)
    consume(partition, "billing")
    heads = table.store.heads
    monkeypatch.setattr(
        table.store, "heads", lambda *given: seen.append(given[-1]) or heads(*given)
    )
    opened.seconds = 11
    await expire(table)
    assert (partition.begin, max(seen)) == (2, 4)


def test_a_topic_that_passes_half_of_its_share_is_logged_once(opened, caplog):
    topics = opened(bytes_max=BUDGET)
    partition, table = topics.partition(b"t", {}), table_of(topics)
    consume(partition, "mailer")
    for warnings in 0, 1, 1:
        partition.append([bytes(BUDGET // 8 * (1 + warnings) - 400)])
        table.budget.review(0)
        assert caplog.text.count("wait for 'mailer'") == warnings


def held_by_mailer(opened, **settings):
    """Return a full partition whose messages only the absent mailer lacks."""
    partition = opened(**settings).partition(b"t", {})
    consume(partition, "mailer")
    fill(partition, count=3)
    consume(partition, "billing")
    return partition


@pytest.mark.parametrize(
    "limit", [{"queue_messages_max": 3}, {"queue_bytes_max": 3_000}, {"bytes_max": 8_000}]
)
@pytest.mark.parametrize(
    ("timers", "seconds", "accepted"),
    [({}, 1e9, 0), ({"hold": 60}, 59, 0), ({"hold": 60}, 61, 1), ({"grace": 600}, 21, 1)],
)
def test_only_a_hold_gives_up_on_a_name(opened, limit, timers, seconds, accepted):
    partition = held_by_mailer(opened, **limit, **timers)
    opened.seconds = seconds
    assert partition.append([bytes(1_000)]) == accepted
    assert partition.absent_count == 2 - accepted


@pytest.mark.parametrize("limit", [{"queue_bytes_max": 3_000}, {"bytes_max": 8_000}])
def test_a_message_that_can_never_fit_costs_no_name(opened, limit):
    partition = held_by_mailer(opened, hold=60, **limit)
    opened.seconds = 61
    assert (partition.append([bytes(4_001)]), partition.absent_count) == (0, 2)


@pytest.mark.parametrize(("seconds", "accepted"), [(4, 0), (6, 1)])
def test_a_hold_of_zero_spares_a_connected_name_for_five_seconds(opened, seconds, accepted):
    partition = opened(hold=0, queue_messages_max=1).partition(b"t", {})
    with partition.subscribe("slow"):
        partition.append([b"1"])
        consume(partition, "fast", leaves=True)
        opened.seconds = seconds
        assert partition.append([b"2"]) == accepted


def test_a_name_is_not_idle_without_messages_or_while_it_reads_another_partition(opened):
    topics = opened(hold=60, partitions=2, queue_messages_max=1)
    first, second = (topics.partition(b"t", {"partition": number}) for number in (b"0", b"1"))
    consume(first, "mailer")
    opened.seconds = 100
    first.append([b"1"])
    consume(first, "billing")
    assert first.append([b"2"]) == 0
    opened.seconds = 200
    second.append([b"1"])
    consume(second, "mailer")
    assert first.append([b"2"]) == 0
    opened.seconds = 261
    assert first.append([b"2"]) == 1


@pytest.mark.parametrize(
    ("reads", "hold", "accepted"),
    [
        (None, None, 0),
        (None, 1, 1),
        (b"1", None, 1),
        (b"1", math.inf, 0),
        (b"0", 1, 0),
        (b"0", 0, 1),
    ],
)
def test_a_declared_name_has_a_default_hold_only_if_it_reads_elsewhere(
    opened, reads, hold, accepted
):
    topics = opened(hold=hold, partitions=2, queue_messages_max=1, subscribers={"t": ["mailer"]})
    partition = topics.partition(b"t", {})
    if reads:
        consume(topics.partition(b"t", {"partition": reads}), "mailer")
    partition.append([b"1"])
    consume(partition, "billing")
    opened.seconds = 21
    assert partition.append([b"2"]) == accepted


def test_a_name_that_returns_in_time_after_its_grace_loses_nothing(opened):
    partition = held_by_mailer(opened, grace=10)
    opened.seconds = 11
    partition._table.timers.end_grace(partition._log)
    assert partition.absent_count == 0
    assert (consume(partition, "mailer", 0), partition.absent_count) == (0, 1)
