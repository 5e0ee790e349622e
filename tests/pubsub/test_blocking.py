"""`ztransport.pubsub.sync` has the guarantees of the async client, also when it is interrupted."""

import asyncio
import itertools
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from unittest import mock

import pytest
import trio

import ztransport.sync as zt
from tests.support import roles
from tests.support.addresses import own_loopback
from tests.support.broker_parts import backlog
from tests.support.interrupting import Interrupted, interrupted
from tests.support.waiting import HANG_SECONDS, block_until
from ztransport import pubsub
from ztransport._core.shutdown import POLL_SECONDS
from ztransport.pubsub.sync import publish, subscribe
from ztransport.testing import crash
from ztransport.topics import Topics


def broker_in_thread(topics, address=roles.LOOPBACK):
    return in_thread(partial(roles.broker, topics, address, drain_timeout=0))


@contextmanager
def in_thread(opening):
    """Yield a server's address. The server crashes at the end of the block."""

    async def serve():
        async with opening() as server:
            addresses.append(server.node.address)
            await trio.to_thread.run_sync(stop.wait)
            crash(server.node)

    addresses, stop = [], threading.Event()
    (thread := threading.Thread(target=trio.run, args=[serve])).start()
    try:
        block_until(lambda: addresses)
        yield addresses[0]
    finally:
        stop.set()
        thread.join()


@pytest.fixture
def node(monkeypatch):
    monkeypatch.setattr("ztransport.pubsub._client._PAUSE_SECONDS_MAX", 0.02)
    opened = zt.open_node(None, cluster=roles.CLUSTER, node_id="shop", tls=None, drain_timeout=0)
    with opened, zt.timeout(HANG_SECONDS):
        yield opened


@pytest.fixture
def topics():
    return Topics(None, partitions=3)


@pytest.fixture
def peer(node, topics):
    with broker_in_thread(topics) as address:
        yield node.connect(address)


def fill(peer, count):
    for number in range(count):
        assert publish(peer, "jobs", b"%d" % number, partition=number % 3) == number // 3


def take(jobs, count):
    numbers = []
    for job in itertools.islice(jobs, count):
        numbers.append(int(job.payload))
        jobs.acknowledge()
    return numbers


@pytest.mark.slow
@pytest.mark.parametrize("is_group", [False, True])
def test_reading_ahead_acknowledges_nothing(node, peer, is_group, caplog):
    server = zt.open_group(node, [peer.address]) if is_group else peer
    fill(server, 60)
    with subscribe(server, "jobs", name="worker") as jobs:
        got = take(jobs, 20)
    assert caplog.messages == []
    with subscribe(server, "jobs", name="worker") as jobs:
        batch = next(jobs.batches(5))
        got += [int(job.payload) for job in batch]
        with pytest.raises(zt.ConfigurationError, match=r"acknowledge\(\*batch\)"):
            jobs.acknowledge()
        jobs.acknowledge(batch[0])
        jobs.acknowledge(*batch)
        next(jobs)
        with pytest.raises(zt.ConfigurationError, match=r"acknowledge\(\).*hold=True"):
            next(jobs)
    assert "is not acknowledged, and will come again" in caplog.text
    with subscribe(server, "jobs", name="worker") as jobs:
        assert sorted(got + take(jobs, 60 - len(got))) == [*range(60)]


@pytest.mark.slow
def test_an_acknowledgement_reaches_the_broker_without_another_read(peer, topics):
    fill(peer, 3)
    with subscribe(peer, "jobs") as jobs:
        take(jobs, 3)
        block_until(lambda: not backlog(*topics))


def test_threads_share_a_subscriber_that_holds_until_one_unsubscribes(peer, topics):
    def work():
        for job in jobs:
            jobs.acknowledge(job)
            got.append(int(job.payload))

    got = []
    with ThreadPoolExecutor() as pool, subscribe(peer, "jobs", hold=True) as jobs:
        workers = [pool.submit(work) for _ in range(4)]
        fill(peer, 30)
        block_until(lambda: len(got) >= 30)
        jobs.unsubscribe()
        assert [worker.result(HANG_SECONDS) for worker in workers] == [None] * 4
    assert sorted(got) == [*range(30)]
    assert not any(queue.absent_count or backlog(queue) for queue in topics)


def test_a_subscriber_that_is_not_durable_needs_no_acknowledgements(peer, topics):
    with subscribe(peer, "jobs", durable=False) as jobs:
        fill(peer, 3)
        assert [next(jobs).offset for _ in range(3)] == [0, 0, 0]
    block_until(lambda: not any(queue.subscribers_count for queue in topics))
    assert not any(queue.absent_count for queue in topics)
    assert backlog(*topics) == 3


def test_an_expired_timeout_ends_a_read_but_not_the_close(peer, topics):
    with suppress(zt.DeadlineExceeded), ExitStack() as blocks:
        limit = blocks.enter_context(ExitStack())
        jobs = blocks.enter_context(subscribe(peer, "jobs"))
        limit.enter_context(zt.timeout(0))
        pytest.fail(f"got {next(jobs)}")
    block_until(lambda: sum(queue.absent_count for queue in topics) == 3)


@pytest.mark.slow
@pytest.mark.parametrize("is_batch", [False, True])
def test_a_read_that_is_interrupted_anywhere_consumes_nothing(peer, is_batch):
    fill(peer, 120)
    got = []
    with subscribe(peer, "jobs") as jobs:
        read = jobs.batches(2).__next__ if is_batch else lambda: [jobs.__next__()]
        for step in itertools.cycle(range(50)):
            places = itertools.count()
            with suppress(Interrupted):
                batch = interrupted(read, lambda _, due=step, places=places: next(places) == due)
                got += [int(job.payload) for job in batch]
                jobs.acknowledge(*batch)
            assert not jobs._turn._is_owned()  # Any other thread would wait forever.
            if len(got) >= 120:
                break
    assert sorted(got) == [*range(120)]


@pytest.mark.slow
@pytest.mark.parametrize("has_callback", [False, True])
def test_a_crash_is_reported_once_in_the_reading_thread_before_any_message(node, has_callback):
    def on_gap(missed):
        gaps.append((missed, threading.current_thread()))
        publish(peer, "jobs", b"7")

    gaps = []
    with ExitStack() as stack:
        with broker_in_thread(Topics(None), f"{own_loopback()}:0") as address:
            peer = node.connect(address)
            jobs = stack.enter_context(
                subscribe(peer, "jobs", on_gap=on_gap if has_callback else None)
            )
        stack.enter_context(broker_in_thread(Topics(None), address))
        if not has_callback:
            with pytest.raises(zt.Rejected, match="may be lost"):
                next(jobs)
            on_gap(None)
        assert (take(jobs, 1), gaps) == ([7], [(None, threading.current_thread())])


@pytest.mark.slow
@pytest.mark.parametrize("is_direct", [False, True])
def test_only_the_first_publish_and_retries_need_the_background_loop(node, is_direct, monkeypatch):
    def counted(*arguments, **options):
        visits.append(options["timeout"])
        return pubsub.publish(*arguments, **options)

    visits = []
    monkeypatch.setattr("ztransport.pubsub._client.publish", counted)
    with (
        broker_in_thread(Topics(None, queue_messages_max=3)) as broker,
        in_thread(partial(roles.gateway, broker, drain_timeout=0)) as gateway,
    ):
        peer = node.connect(broker if is_direct else gateway)
        assert [publish(peer, "jobs", bytearray(1), key="tea") for _ in range(3)] == [0, 1, 2]
        with pytest.raises(zt.Rejected, match="wildcard"):
            publish(peer, "jobs.*", b"")
        assert len(visits) == 1
        with ThreadPoolExecutor() as pool:
            waiting = pool.submit(publish, peer, "jobs", b"3", timeout=HANG_SECONDS)
            block_until(lambda: len(visits) == 2)
            with subscribe(peer, "jobs") as jobs:
                jobs.acknowledge(*next(jobs.batches()))
            assert waiting.result(HANG_SECONDS) == 3
        assert visits[1] < HANG_SECONDS


@pytest.mark.slow
def test_a_publish_reopens_its_lane_after_the_brokers_restart(node, monkeypatch):
    monkeypatch.setattr("ztransport.gateway._server.REDIAL_SECONDS", 0.02)
    with ExitStack() as stack:
        with broker_in_thread(Topics(None), f"{own_loopback()}:0") as broker:
            gateway = stack.enter_context(
                in_thread(partial(roles.gateway, broker, drain_timeout=0))
            )
            peer = node.connect(gateway)
            assert [publish(peer, "jobs", b"") for _ in range(2)] == [0, 1]
        stack.enter_context(broker_in_thread(Topics(None), broker))
        with subscribe(peer, "jobs") as jobs:
            assert [publish(peer, "jobs", b"%d" % number) for number in range(3)] == [0, 1, 2]
            assert take(jobs, 3) == [0, 1, 2]


def read_as_it_arrives(peer, jobs):
    """Return the next message, which is published only once the read waits for it."""
    ahead = jobs._ahead
    with ThreadPoolExecutor() as pool:
        reading = pool.submit(next, jobs)
        block_until(lambda: ahead._wanted or ahead._merge.turns.is_taken)
        publish(peer, "jobs", b"")
        return reading.result(HANG_SECONDS)


def test_a_subscriber_that_keeps_up_does_not_visit_the_loop_for_each_message(peer, monkeypatch):
    monkeypatch.setattr("ztransport.pubsub._read_ahead._AHEAD_SECONDS", 1e-9)  # As after pauses.
    with subscribe(peer, "jobs") as jobs:
        monkeypatch.setattr(jobs._ahead, "_fetch", fetch := mock.Mock(wraps=jobs._ahead._fetch))
        for number in range(10):
            assert read_as_it_arrives(peer, jobs).offset == number
            jobs.acknowledge()
    assert fetch.call_count < 10


def test_a_subscriber_that_has_kept_up_can_time_out_fall_behind_and_end(peer):
    with ThreadPoolExecutor() as pool, subscribe(peer, "jobs") as jobs:
        jobs.acknowledge(read_as_it_arrives(peer, jobs))
        with pytest.raises(zt.DeadlineExceeded), zt.timeout(0.01):
            next(jobs)
        publish(peer, "jobs", b"")
        block_until(lambda: jobs._ahead._watcher is None)
        assert not jobs._ahead.unread
        assert next(jobs).offset == 1
        jobs.acknowledge()
        jobs.acknowledge(read_as_it_arrives(peer, jobs))
        reading = pool.submit(list, jobs)
        block_until(lambda: jobs._ahead._wanted)
        jobs.unsubscribe()
        assert reading.result(HANG_SECONDS) == []


@pytest.mark.parametrize("durable", [True, False])
@pytest.mark.parametrize("is_working", [False, True])
def test_a_drain_ends_a_threads_loop_once_its_work_is_done(node, peer, durable, is_working):
    def work():
        with subscribe(peer, "jobs", durable=durable) as jobs:
            publish(peer, "jobs", b"")
            for _ in jobs:
                has_begun.set()
                jobs.acknowledge()
                if is_working:
                    block_until(lambda: jobs._ahead._merge.is_stopped)
                    publish(peer, "results", b"")

    has_begun = threading.Event()
    with ThreadPoolExecutor() as pool:
        worker = pool.submit(work)
        assert has_begun.wait(HANG_SECONDS)
        assert node.drain(HANG_SECONDS / 2)
        assert worker.result(HANG_SECONDS) is None


def test_a_drain_ends_the_loop_of_a_thread_that_acknowledges_after_it(node, peer, topics):
    def collect():
        with subscribe(peer, "jobs", hold=True) as jobs:
            held.extend(jobs)
            jobs.acknowledge(*held)

    held = []
    fill(peer, 6)
    with ThreadPoolExecutor() as pool:
        worker = pool.submit(collect)
        block_until(lambda: len(held) == 6)
        assert node.drain(HANG_SECONDS / 2)
        worker.result(HANG_SECONDS)
    block_until(lambda: not backlog(*topics))


@pytest.mark.parametrize("must_break", [False, True])
def test_a_thread_can_unsubscribe_and_make_calls_after_its_loop_in_a_drain(node, peer, must_break):
    def work():
        with subscribe(peer, "jobs") as jobs:
            for _ in jobs:
                jobs.acknowledge()
                has_begun.set()
                if must_break:
                    break
            block_until(lambda: jobs._ahead._merge.is_stopped)
            time.sleep(4 * POLL_SECONDS)
            jobs.unsubscribe()
            time.sleep(4 * POLL_SECONDS)
            return publish(peer, "totals", b"")

    has_begun = threading.Event()
    fill(peer, 1)
    with ThreadPoolExecutor() as pool:
        worker = pool.submit(work)
        assert has_begun.wait(HANG_SECONDS)
        assert node.drain(HANG_SECONDS / 2)
        assert worker.result(HANG_SECONDS) == 0


def test_a_drain_does_not_wait_for_the_thread_that_calls_it(node, peer):
    fill(peer, 9)
    with subscribe(peer, "jobs") as jobs:
        take(jobs, 1)
        assert node.drain(HANG_SECONDS / 2)
        assert list(jobs) == []
        with pytest.raises(zt.Closed, match="unsubscribe before the drain"):
            jobs.unsubscribe()


@pytest.mark.slow
def test_an_exit_that_is_interrupted_anywhere_frees_the_name(peer):
    for step in range(40):
        (block := subscribe(peer, "jobs")).__enter__()
        places = itertools.count()
        with suppress(Interrupted), zt.timeout(HANG_SECONDS):
            leave = partial(block.__exit__, None, None, None)
            interrupted(leave, lambda _, due=step, places=places: next(places) == due)
    with subscribe(peer, "jobs") as jobs:
        fill(peer, 1)
        assert take(jobs, 1) == [0]


FORKING = """
import os, sys, threading
import ztransport.sync as zt
from ztransport.pubsub.sync import subscribe

node = zt.open_node(None, cluster=sys.argv[2], node_id="shop", tls=None)
with subscribe(node.connect(sys.argv[1]), "jobs") as jobs:
    threading.Thread(target=list, args=[jobs]).start()
    while not jobs._ahead._merge.turns.is_taken:
        pass
    if not os.fork():
        for call in (jobs.__next__, jobs.batches().__next__, jobs.acknowledge):
            try:
                call()
            except zt.UsedAfterFork:
                os.write(1, b"refused ")
        os._exit(0)
    os.wait()
"""


@pytest.mark.slow
def test_a_forked_child_cannot_use_the_subscriber_that_its_parent_reads(peer):
    command = [sys.executable, "-c", FORKING, peer.address, roles.CLUSTER]
    ended = subprocess.run(command, capture_output=True, timeout=HANG_SECONDS, check=True)
    assert ended.stdout == b"refused " * 3


DAEMON = """
import sys, threading
import ztransport.sync as zt
from ztransport.pubsub.sync import subscribe

def read():
    with subscribe(peer, "jobs") as jobs:
        for _ in jobs:
            jobs.acknowledge()
            is_done.set()

node = zt.open_node(None, cluster=sys.argv[2], node_id="shop", tls=None, drain_timeout=3_600)
peer, is_done = node.connect(sys.argv[1]), threading.Event()
threading.Thread(target=read, daemon=True).start()
is_done.wait()
"""


@pytest.mark.slow
def test_a_program_exits_at_once_with_the_acknowledgements_of_its_daemon_thread(peer, topics):
    fill(peer, 1)
    command = [sys.executable, "-c", DAEMON, peer.address, roles.CLUSTER]
    ended = subprocess.run(command, capture_output=True, timeout=HANG_SECONDS, check=False)
    assert (ended.returncode, ended.stderr) == (0, b"")
    block_until(lambda: not backlog(*topics))


def test_each_api_refuses_the_peers_of_the_other_before_it_sends(node, peer, topics):
    async def use(server):
        with pytest.raises(zt.ConfigurationError, match=r"use ztransport\.pubsub\.sync"):
            await pubsub.publish(server, "jobs", b"")
        with pytest.raises(zt.ConfigurationError, match=r"use ztransport\.pubsub\.sync"):
            await pubsub.subscribe(server, "jobs").__aenter__()
        with pytest.raises(zt.ConfigurationError, match="an async one"):
            publish(server._inner, "jobs", b"")

    for server in (peer, zt.open_group(node, [peer.address])):
        asyncio.run(use(server))
    assert list(topics) == []


def test_an_async_function_cannot_be_a_blocking_subscribers_on_gap(peer):
    with pytest.raises(zt.ConfigurationError, match="async def"):
        subscribe(peer, "jobs", on_gap=trio.sleep).__enter__()
