"""A backlog, a stalled disk or a scrape holds up no other client, and needs bounded memory."""

import threading
from contextlib import AsyncExitStack, closing

import pytest
import trio

import ztransport as zt
from tests.support import roles
from tests.support.waiting import HANG_SECONDS, until
from ztransport.broker import _backlogs
from ztransport.metrics import Collector
from ztransport.topics import Topics, _commits
from ztransport.topics._stores.sqlite import SqliteStore
from ztransport.topics._stores.writer import Writer


@pytest.fixture
def topics(tmp_path):
    with closing(Topics(tmp_path, partitions=8)) as opened:
        yield opened


def partition(topics, number):
    return topics.partition(b"t", {"partition": b"%d" % number})


def stream_of(peer, number):
    return peer.open_stream("subscribe", b"t", metadata={"partition": b"%d" % number})


@pytest.mark.slow
async def test_streams_without_credit_share_one_bounded_memory(topics, monkeypatch):
    monkeypatch.setattr(_backlogs, "_KEPT_BYTES_MAX", 1 << 20)
    pictures = [bytes([number]) * 400_000 for number in range(16)]
    for number in range(8):
        partition(topics, number).append(pictures)
    async with roles.served(topics) as (broker, peer), AsyncExitStack() as stack:
        streams = [await stack.enter_async_context(stream_of(peer, number)) for number in range(8)]
        for stream in streams:
            await roles.offset_of(stream)
        await until(lambda: broker._backlogs._kept)
        for picture in pictures:
            for stream in streams:
                assert await anext(stream) == picture
                assert broker._backlogs._kept_bytes <= 1 << 20
    assert not broker._backlogs._kept_bytes


async def test_after_a_slow_read_the_broker_answers_during_the_next(topics, monkeypatch):
    read, may_end, threads = SqliteStore._read, threading.Event(), []

    def blocking_read(*arguments):
        threads.append(threading.current_thread())
        if len(threads) > 1:
            may_end.wait(HANG_SECONDS)
        return read(*arguments)

    monkeypatch.setattr(_backlogs, "_SLOW_SECONDS", 0)
    monkeypatch.setattr(SqliteStore, "_read", blocking_read)
    pictures = [bytes([number]) * 200_000 for number in range(2)]
    for picture in pictures:
        partition(topics, 0).append([picture])
    async with roles.served(topics) as (_, peer), stream_of(peer, 0) as stream:
        await roles.offset_of(stream)
        await until(lambda: len(threads) == 2)
        assert await peer.request("epoch", b"") == topics.epoch
        may_end.set()
        assert await roles.take(stream, 2) == pictures


async def test_a_stalled_disk_refuses_messages_beyond_a_bound(topics, monkeypatch):
    commit, may_end = Writer.commit, threading.Event()

    def stalling_commit(*arguments):
        may_end.wait(HANG_SECONDS)
        commit(*arguments)

    monkeypatch.setattr(_commits, "_STALL_SECONDS", 0)
    monkeypatch.setattr(_commits, "_STALLED_BYTES_MAX", 2 << 20)
    async with roles.served(topics) as (_, peer):
        monkeypatch.setattr(Writer, "commit", stalling_commit)
        queue = partition(topics, 0)
        queue.append([b"first"])
        await until(lambda: not queue._log.messages.pending)
        accepted = sum(queue.append([bytes(100_000)]) for _ in range(99))
        assert 2 << 20 < accepted * 100_000 < 4 << 20
        with pytest.raises(zt.Overloaded, match="stalled") as caught:
            await peer.request("publish", b"tea", metadata={"topic": b"t"})
        assert caught.value.retry_safe
        may_end.set()
        await queue.stored()
        await peer.request("publish", b"tea", metadata={"topic": b"t"})
        assert len(queue) == accepted + 2


async def test_a_scrape_lets_the_loop_run_between_partitions(topics, monkeypatch):
    turns, seen = [0], []

    async def count_turns():
        for turns[0] in range(10**9):
            await trio.lowlevel.checkpoint()

    monkeypatch.setattr("ztransport.metrics._SLICE_SECONDS", 0)
    monkeypatch.setattr("ztransport.metrics.SCRAPE_TIMEOUT_SECONDS", HANG_SECONDS)
    for number in range(8):
        partition(topics, number).append([b"tea"])
    async with roles.broker(topics) as broker, trio.open_nursery() as nursery:
        collector, history = Collector(broker.node), broker._table.history
        backlog = history.backlog
        history.backlog = lambda log: seen.append(turns[0]) or backlog(log)
        nursery.start_soon(count_turns)
        families = await trio.to_thread.run_sync(collector.collect)
        nursery.cancel_scope.cancel()
    values = {family.name: family.samples[0].value for family in families if family.samples}
    assert values["ztransport_broker_unacknowledged_messages"] == 8
    assert len(set(seen)) > 3


async def test_a_one_way_publish_is_stored_and_is_no_failure(topics):
    async with roles.served(topics) as (broker, peer):
        await peer.send("publish", b"21.5", metadata={"topic": b"t"})
        await until(lambda: partition(topics, 0).read(0, 1) == [b"21.5"])
        assert broker.node.statistics().handler_failures == 0
