"""The rules for places, driven through seeded sequences of deploys, crashes and outages."""

import itertools
import random

import pytest

from ztransport._broker.wire import ReaderId
from ztransport.topics._cursors import SUPERSEDED_SWEEPS_MAX, Cursors

SEEDS, STEPS = 40, 25


class Process:
    def __init__(self, number):
        self.token, self.connection = b"%d" % number, object()
        self.numbers, self.streams = {}, {}
        """The number of the open block and its subscription, by the block's job."""


class Service:
    """A subscriber whose processes have one named block for each job, beside one that keeps up."""

    def __init__(self, seed, jobs):
        self.random, self.places, self.numbers = random.Random(seed), Cursors(0), itertools.count(1)
        self.end, self.done, self.running, self.unnoticed = 0, dict.fromkeys(range(jobs), 0), [], []
        self.other = self.places.connect("other", None, None, None)
        self.replays = 0
        self.current = self.spawn()
        for job in self.done:
            self.enter(self.current, job)

    def spawn(self):
        self.running.append(Process(next(self.numbers)))
        return self.running[-1]

    def shuffled(self, items):
        return self.random.sample(list(items), len(items))

    def traffic(self):
        self.end += self.random.choice([0, 1, 10])
        self.places.acknowledge(self.other, self.end)
        for process in self.running:
            for job, stream in process.streams.items():
                offset = min(self.end, stream.offset + self.random.choice([0, 3, 999, 999]))
                self.places.acknowledge(stream, offset)
                self.done[job] = max(self.done[job], offset)
        if self.unnoticed and self.random.random() < 0.3:
            self.places.disconnect(self.unnoticed.pop(self.random.randrange(len(self.unnoticed))))

    def join(self, process, job, position):
        oldest, number = self.places.oldest(), process.numbers[job]
        name, block = f"billing#{job}", ReaderId(process.token, number, (number,))
        assert position is None or position >= oldest, "a live process has missed messages"
        process.streams[job] = self.places.connect(name, position, process.connection, block)
        assert oldest <= process.streams[job].offset <= self.done[job], "messages are missed"
        return process.streams[job].offset

    def enter(self, process, job):
        process.numbers[job] = next(self.numbers)
        return self.join(process, job, None)

    def lose(self, process, job):
        stream = process.streams.pop(job)
        if self.random.random() < 0.3:
            self.unnoticed.append(stream)
            process.connection = object()
        else:
            self.places.disconnect(stream)
        return stream.offset

    def stop(self, process):
        for job in self.shuffled(process.streams):
            self.lose(process, job)
        process.numbers.clear()

    def hand_over(self, new, overlap):
        """Start the blocks of ``new``, and stop the current process after ``overlap`` of them."""
        old, self.current, starts = self.current, new, []
        unacknowledged = min(stream.offset for stream in old.streams.values())
        for count, job in enumerate([*self.shuffled(self.done), None]):
            if count == overlap:
                self.stop(old)
                self.traffic()
            if job is not None:
                starts.append(self.enter(new, job))
                self.traffic()
        self.replays += min(starts) < unacknowledged

    def deploy(self):
        self.hand_over(self.spawn(), self.random.randint(1, len(self.done)))

    def restart(self):
        self.hand_over(self.spawn(), 0)

    def reenter(self):
        self.hand_over(self.current, 0)

    def reconnect(self):
        position = self.lose(self.current, job := self.random.choice(list(self.done)))
        self.traffic()
        self.join(self.current, job, position)

    def restart_the_gateway_of_two_replicas(self):
        replicas = [self.current, self.spawn()]
        self.hand_over(replicas[1], None)
        ended = [(one, job, one.streams.pop(job)) for one in replicas for job in self.done]
        is_graceful = self.random.random() < 0.5
        for _, _, stream in ended:
            if is_graceful:
                self.places.interrupt(stream)
            self.places.disconnect(stream)
        for process, job, stream in self.shuffled(ended):
            self.traffic()
            self.join(process, job, stream.offset)
        self.current, surplus = self.shuffled(replicas)
        self.stop(surplus)

    def run(self, *steps):
        for _ in range(STEPS):
            self.random.choice(steps)(self)

    def settle(self):
        """Let the current process catch up, and all others be noticed and expire."""
        while self.unnoticed or any(x.offset < self.end for x in self.current.streams.values()):
            self.traffic()
        for _ in range(SUPERSEDED_SWEEPS_MAX + 1):
            for place in self.places.sweep():
                self.places.remove(place)


HISTORIES = {
    "deploys": (Service.deploy, Service.restart),
    "restarts": (Service.restart, Service.reenter, Service.reconnect),
    "replicas": (Service.restart_the_gateway_of_two_replicas,),
}
HISTORIES["everything"] = tuple(itertools.chain(*HISTORIES.values()))


@pytest.mark.slow
@pytest.mark.parametrize("jobs", [1, 2, 3])
@pytest.mark.parametrize("history", HISTORIES)
def test_a_subscriber_misses_nothing_and_gets_only_unacknowledged_messages_again(history, jobs):
    for seed in range(SEEDS):
        print("seed", seed)
        service = Service(seed, jobs)
        service.run(*HISTORIES[history])
        assert service.replays == 0
        service.settle()
        assert (service.places.oldest(), len(service.places.absent)) == (service.end, 0)


def test_a_superseded_place_is_no_absent_subscriber_and_expires_but_the_last_place_stays():
    places = Cursors(0)
    old, new = (
        places.connect("billing", None, one, ReaderId(one, 1, (1,))) for one in (b"a", b"b")
    )
    places.disconnect(old)
    places.acknowledge(new, 5)
    assert (places.oldest(), places.awaited()) == (0, {})
    places.disconnect(new)
    assert places.awaited() == {"billing": 5}
    assert not any(places.sweep() for _ in range(SUPERSEDED_SWEEPS_MAX))
    assert places.sweep() == [old]


def test_a_new_block_may_not_take_the_place_of_one_that_is_reconnecting():
    places = Cursors(0)
    places.disconnect(places.connect("billing", None, None, ReaderId(b"a", 1, (1,))))
    assert places.is_taken("billing", None, ReaderId(b"a", 2, (1, 2)))


def test_a_new_replica_does_not_take_the_place_of_one_whose_gateway_restarts():
    places = Cursors(0)
    waiting = places.connect("billing", None, None, ReaderId(b"a", 1, (1,)))
    places.interrupt(waiting)
    places.disconnect(waiting)
    places.acknowledge(places.connect("billing", None, None, ReaderId(b"b", 1, (1,))), 5)
    assert places.oldest() == 0


def test_the_stale_place_of_an_anonymous_stream_is_replayed_once():
    places, starts = Cursors(0), []
    old, new = (places.connect("billing", None, connection, None) for connection in "ab")
    places.acknowledge(old, 3)
    places.disconnect(old)
    for end in (100, 200, 300):
        places.acknowledge(new, end)
        places.disconnect(new)
        starts.append((new := places.connect("billing", None, end, None)).offset)
    assert starts == [3, 200, 300]


def test_unsubscribing_removes_the_place_of_a_process_that_did_not_return_to_its_gateway():
    places = Cursors(0)
    gone = places.connect("billing", None, None, ReaderId(b"a", 1, (1,)))
    places.interrupt(gone)
    places.disconnect(gone)
    places.reserved.clear()
    cleaner = places.connect("billing", None, None, ReaderId(b"b", 1, (1,)))
    cleaner.is_closed = True
    places.disconnect(cleaner)
    assert not places.absent
