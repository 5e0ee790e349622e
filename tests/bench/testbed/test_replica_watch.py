"""Which of the user's brokers are said to work on after a load, on a virtual clock."""

from types import SimpleNamespace

import pytest

from ztransport_bench.testbed import replica_watch
from ztransport_bench.testbed.replica_watch import Replicas, note_idle

# The CPU time of one slice.
HEARTBEATS_NS, LEADER_NS, BACKLOG_NS, START_UP_NS = 400_000, 2_000_000, 1_500_000, 100_000_000


class Clock:
    slices = 0

    def sleep(self, _seconds):
        self.slices += 1

    def cluster(self, *scripts):
        """Start brokers that each use a script's CPU times, one a slice, and then its last."""
        begun = self.slices

        def server(script):
            def cpu_ns():
                return sum(script[min(n, len(script) - 1)] for n in range(self.slices - begun))

            return SimpleNamespace(tree=SimpleNamespace(cpu_ns=cpu_ns))

        return Replicas(servers=[*map(server, scripts)])


@pytest.fixture
def clock(monkeypatch):
    clock = Clock()
    monkeypatch.setattr(replica_watch, "time", clock)
    return clock


def test_the_heartbeats_of_whichever_broker_was_elected_are_no_work(clock):
    for leader in range(3):
        cluster = clock.cluster(*([LEADER_NS if n == leader else HEARTBEATS_NS] for n in range(3)))
        note_idle([cluster])
        assert cluster.still_working() == []


@pytest.mark.parametrize("slow", range(3))
def test_any_broker_with_a_backlog_is_named_even_the_first(clock, slow):
    cluster = clock.cluster(*([0, BACKLOG_NS * (n == slow)] for n in range(3)))
    note_idle([cluster])
    note_idle([cluster])  # Another variant has started since the backlog began.
    assert cluster.still_working() == [slow]


@pytest.mark.parametrize(("slices", "named"), [(3, []), (4, [0])])
def test_work_that_ends_within_a_second_is_not_named(clock, slices, named):
    cluster = clock.cluster([0, *[BACKLOG_NS] * slices, 0])
    note_idle([cluster])
    assert cluster.still_working() == named


@pytest.mark.parametrize("start_up", [[BACKLOG_NS], [START_UP_NS] * 7], ids=["brief", "long"])
def test_the_end_of_a_start_up_hides_no_backlog(clock, start_up):
    cluster = clock.cluster([*start_up, 0, BACKLOG_NS])
    note_idle([cluster])
    assert cluster.still_working() == [0]


@pytest.mark.parametrize(("idle_ns", "slices"), [(0, 1), (HEARTBEATS_NS, 2), (START_UP_NS, 8)])
def test_all_variants_share_one_short_wait(clock, idle_ns, slices):
    clusters = [clock.cluster([idle_ns], [0]), Replicas(), clock.cluster([0], [idle_ns])]
    note_idle(clusters)
    assert [cluster.idle_ns for cluster in clusters] == [[idle_ns, 0], [], [0, idle_ns]]
    assert clock.slices == slices
