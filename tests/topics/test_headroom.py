"""The bound on memory follows the process's size, and spares topics with short queues."""

import resource
import subprocess
import sys
from types import SimpleNamespace

import pytest
import trio.testing

from tests.support import roles
from tests.support.waiting import until
from ztransport._broker import throttle
from ztransport.pubsub import publish, subscribe
from ztransport.topics import Topics, _memory
from ztransport.topics._partition import queue_of
from ztransport.topics._topics import table_of

MIB = 1 << 20
MEBIBYTE = bytes(MIB - _memory.MESSAGE_OVERHEAD)

BACKLOGS = """
import resource, sys
from ztransport.topics import Topics, _memory
from ztransport.topics._topics import table_of

LIMIT = 128 << 20
if sys.argv[1] == "rlimit":
    resource.setrlimit(resource.RLIMIT_DATA, (LIMIT, LIMIT))
else:
    _memory.cgroup_limits = lambda: [LIMIT]
topics, notes, process = Topics(queue_messages_max=1e9, queue_bytes_max=1e9), [], _memory.Headroom()
jobs, unread = topics.partition(b"jobs", {}), topics.partition(b"unread", {})
for size in (400, 65_536, 400, 4_000):
    while jobs.append([b"j" * size for _ in range(400_000 // size)]):
        notes.append(min(size, 1_000))
        assert unread.append([b"n" * notes[-1]])
        assert process.read() > 8 << 20
    print(len(jobs) * (size + 64) >> 20)
    with jobs.subscribe() as worker:
        jobs.acknowledge(worker, jobs.end)
table_of(topics).tidy()
assert sys.argv[1] == "rlimit" or process.read() > LIMIT // 2
assert unread.read(0, len(notes)) == [b"n" * size for size in notes]
"""

FREED = """
import sys, time
from ztransport.topics import Topics, _memory

_memory.cgroup_limits = lambda: [160 << 20]
rows = [b"r" * 4_000 + b"%d" % number for number in range(28_000)]
if sys.argv[1] == "before":
    rows = rows[::2_000] + rows[-1:]
jobs = Topics(queue_bytes_max=1e9).partition(b"jobs", {})
end = time.monotonic() + 30
while len(jobs) <= 80 and time.monotonic() < end:
    if not jobs.append([b"j" * (1 << 20)]):
        assert sys.argv[1] == "after"
        rows = rows[::2_000] + rows[-1:]
        time.sleep(0.1)
print(len(jobs))
"""


class Process:
    """A process with a limit of 512 MiB, which holds its queues and ``other`` MiB."""

    lacks_address_space, other, topics = False, 0, ()

    def read(self):
        return (512 - self.other) * MIB - sum(
            queue_of(one).cost_with_history for one in self.topics
        )

    def open_topics(self, **settings):
        self.topics = Topics(queue_bytes_max=1 << 40, **settings)
        return self.topics


@pytest.fixture(autouse=True)
def free_partitions(monkeypatch):
    monkeypatch.setattr(_memory, "PARTITION_BYTES", 0)


@pytest.fixture
def process(monkeypatch):
    simulated = Process()
    monkeypatch.setattr(_memory, "Headroom", lambda: simulated)
    monkeypatch.setattr(_memory, "queues_limit", lambda: 384 * MIB)
    return simulated


def fill(topics, topic):
    """Publish to all partitions until a message is refused, and return the MiB that fit."""
    for count in range(512):
        route = {"partition": b"%d" % (count % topics.partitions)}
        if not topics.partition(topic, route).append([MEBIBYTE]):
            return count
    pytest.fail("the queues have exceeded the memory")


def keep_for_absent(partition, messages):
    with partition.subscribe() as present, partition.subscribe("absent"):
        partition.acknowledge(present, partition.append(messages))


@pytest.mark.slow
@pytest.mark.parametrize("limit", ["rlimit", "cgroup"])
def test_a_real_process_keeps_its_capacity_and_its_limit_as_message_sizes_change(limit):
    printed = subprocess.check_output([sys.executable, "-c", BACKLOGS, limit])
    first, *later = map(int, printed.split())
    assert min(later) > 0.75 * first > 40


@pytest.mark.parametrize(("other", "expected"), [(0, 384), (48, 384), (120, 320), (390, 80)])
def test_queues_leave_a_sixteenth_of_the_limit_and_an_eighth_of_their_size(
    process, other, expected
):
    process.other = other
    assert expected <= fill(process.open_topics(), b"jobs") <= expected + 2


def test_a_program_that_fills_its_memory_keeps_short_queues_and_regains_long_ones(process):
    process.other = 496
    assert fill(topics := process.open_topics(), b"jobs") == 4
    process.other = 0
    assert fill(topics, b"jobs") == 380


@pytest.mark.parametrize("partitions", [1, 128])
def test_beside_a_full_topic_each_other_gets_a_third_of_the_reserve_left(process, partitions):
    topics = process.open_topics(partitions=partitions)
    assert [fill(topics, name) for name in (b"jobs", b"a", b"b")] == [384, 8, 5]


def test_all_short_queues_together_stay_within_the_reserve(process):
    fill(topics := process.open_topics(), b"jobs")
    assert sum(fill(topics, b"%d" % number) for number in range(30)) == 23


async def test_a_full_topic_costs_a_short_queue_no_subscriber_place_or_history(process):
    async with roles.served(topics := process.open_topics(), credit_timeout=0) as (_, peer):
        keep_for_absent(kept := topics.partition(b"kept", {}), [b"kept"])
        await publish(peer, "read", b"read")
        async with subscribe(peer, "read") as read:
            await anext(read)
        async with subscribe(peer, "slow"), subscribe(peer, "jobs"):
            await publish(peer, "slow", b"")
            await trio.testing.wait_all_tasks_blocked()
            fill(topics, b"jobs")
            await until(lambda: topics.partition(b"jobs", {}).absent_count)
            assert await publish(peer, "slow", b"") == 1
            assert (topics.partition(b"slow", {}).subscribers_count, kept.absent_count) == (1, 1)
        async with subscribe(peer, "read", position=bytes(16)) as read:
            assert (await anext(read)).payload == b"read"


def test_an_absent_subscriber_cannot_hold_the_memory_in_many_short_queues(process):
    topics = process.open_topics()
    for number in range(90):
        keep_for_absent(topics.partition(b"%d" % number, {}), [MEBIBYTE] * 4)
    assert fill(topics, b"jobs") == 384 - 24


def test_a_short_queue_evicts_its_own_absent_subscriber_before_it_refuses(process):
    fill(topics := process.open_topics(), b"jobs")
    keep_for_absent(results := topics.partition(b"results", {}), [MEBIBYTE] * 8)
    assert (results.append([MEBIBYTE]), results.absent_count) == (1, 0)


@pytest.mark.parametrize(
    ("data_max", "expected", "lacks_address_space"),
    [(-1, 70, False), (120, 60, False), (119, 59, True)],
)
def test_a_cgroup_limits_private_pages_and_rlimit_data_mapped_ones(
    monkeypatch, tmp_path, data_max, expected, lacks_address_space
):
    page = resource.getpagesize()
    (sizes := tmp_path / "statm").write_text("900 40 10 1 0 60 0\n")
    monkeypatch.setattr(_memory, "_SIZES", sizes)
    monkeypatch.setattr(_memory, "cgroup_limits", lambda: [100 * page])
    monkeypatch.setattr(resource, "getrlimit", lambda _: (data_max * page, -1))
    process = _memory.Headroom()
    assert (process.read(), process.lacks_address_space) == (expected * page, lacks_address_space)
    sizes.unlink()
    assert process.read() == expected * page


@pytest.mark.parametrize("limit", ["_resident_limit", "_data_limit"])
def test_a_program_may_outgrow_a_limit_that_has_been_raised(monkeypatch, tmp_path, limit):
    (sizes := tmp_path / "statm").write_text("0 0 0 0 0 0 0")
    monkeypatch.setattr(_memory, "_SIZES", sizes)
    monkeypatch.setattr(_memory, limit, lambda: 128 * MIB)
    topics = Topics()
    monkeypatch.setattr(_memory, limit, lambda: 512 * MIB)
    pages = 200 * MIB // resource.getpagesize()
    sizes.write_text(f"{pages} {pages} 0 0 0 {pages} 0")
    assert fill(topics, b"jobs") == 64


@pytest.mark.parametrize("kind", [bytes, memoryview])
@pytest.mark.parametrize("size", [0, 1, 511, 512, 513])
def test_a_message_that_is_moved_to_the_heap_is_unchanged(size, kind):
    assert _memory.on_heap(kind(b"m" * size)) == b"m" * size


@pytest.fixture
def machine(monkeypatch, tmp_path):
    """The files and limits of a process without any pages, which are read again at once."""
    (tmp_path / "statm").write_text("0 0 0 0 0 0 0")
    monkeypatch.setattr(_memory, "_SIZES", tmp_path / "statm")
    monkeypatch.setattr(_memory, "_LIMITS_SECONDS", 0)
    return tmp_path


@pytest.mark.usefixtures("machine")
@pytest.mark.parametrize("limit", ["_resident_limit", "_data_limit"])
@pytest.mark.parametrize(("before", "after"), [(1_024, 200), (8_192, 200), (200, 400)])
def test_the_queues_get_three_quarters_of_a_limit_that_has_changed(
    monkeypatch, limit, before, after
):
    monkeypatch.setattr(_memory, limit, lambda: before * MIB)
    topics = Topics(queue_bytes_max=1 << 40)
    monkeypatch.setattr(_memory, limit, lambda: after * MIB)
    assert fill(topics, b"jobs") == after * 3 // 4
    assert table_of(topics).budget.reserve == after * MIB * 3 // 64


def test_shared_memory_counts_and_mapped_files_do_not(monkeypatch, machine):
    monkeypatch.setattr(_memory, "cgroup_limits", lambda: [100 * MIB])
    process, pages = _memory.Headroom(), MIB // resource.getpagesize()
    for shared in (0, 30):
        (machine / "statm").write_text(f"0 {(60 + shared) * pages} {(50 + shared) * pages} 0 0 0 0")
        (machine / "status").write_text(f"RssFile:\t 51200 kB\nRssShmem:\t {shared << 10} kB\n")
        assert process.read() == (90 - shared) * MIB


@pytest.mark.slow
@pytest.mark.parametrize("moment", ["before", "after"])
def test_memory_that_the_program_frees_before_or_after_a_refusal_is_available(moment):
    assert int(subprocess.check_output([sys.executable, "-c", FREED, moment])) > 80


def test_compactions_take_a_twentieth_of_a_full_brokers_time(process, monkeypatch):
    def compact(*_):
        clock.now += 0.1
        clock.paused += 0.1

    clock = SimpleNamespace(now=0.0, paused=0.0)
    clock.monotonic = clock.thread_time = lambda: clock.now
    for module in (_memory, throttle):
        monkeypatch.setattr(module, "time", clock)
    for function in ("compact", "trim"):
        monkeypatch.setattr(_memory, function, compact)
    process.other = 390
    fill(topics := process.open_topics(), b"jobs")
    while clock.now < 100:
        clock.now += 0.1
        table_of(topics).budget.is_fragmented = clock.now < 50
        assert fill(topics, b"jobs") == 0
    assert 4.5 < clock.paused < 5.5
