"""Random deploys, crashes and outages of the processes that share a name in one partition.

No two of them hold messages at once, none is skipped, and only a crash repeats any. Once the
disturbances end, the partition has a reader within the time that a seat lasts.
"""

import itertools
import math
import random
from contextlib import ExitStack
from dataclasses import dataclass, field

from tests.support.topic_model.site import Site
from ztransport._broker.wire import Claim, Intent, Role
from ztransport.broker._replicas import Replicas
from ztransport.topics._log.seats import SEAT_SECONDS
from ztransport.topics._rules import Rules
from ztransport.topics._subscribing import Request
from ztransport.topics._upkeep import Upkeep

RULES = Rules(4, 9, 1 << 30, math.inf, math.inf, 99, retention=0, declared={}, live=())
NAME = "billing"
OPERATIONS = {
    "publish": 4,
    "deploy": 2,
    "stop": 1,
    "kill": 0.5,
    "cut": 1,
    "reopen": 6,
    "read": 8,
    "acknowledge": 5,
    "second": 2,
    "crash": 0.3,
    "unshared": 0.5,
}


@dataclass(eq=False)
class Stream:
    is_reset: bool = False
    is_peer_finished: bool = False
    block: ExitStack = field(default_factory=ExitStack)

    def reset(self, _error):
        self.is_reset = True


@dataclass(eq=False)
class Process:
    key: str
    stream: Stream | None = None
    seating: object = None
    committed: int | None = None
    next: int = 0

    @property
    def holds(self):
        return self.committed is not None and self.committed < self.next

    @property
    def reads(self):
        is_open = self.stream is not None and not self.stream.is_reset
        return is_open and self.seating.role < Role.WAITS


class Scenario:
    def __init__(self, seed):
        self.chance, self.site = random.Random(seed), Site()
        self.number = self.chance.randrange(RULES.partitions)
        self.processes, self.serials = [], itertools.count(1)
        self.processed = set()
        self.unshared_end = 0
        self.history = []

    def run(self, steps=120):
        with self.site.running():
            self._start()
            for name in self.chance.choices([*OPERATIONS], OPERATIONS.values(), k=steps):
                self.history.append(name)
                getattr(self, name)()
                self._check()
            self._settle()

    def _start(self):
        self.site.start(RULES, None, math.inf)
        table = self.site.table
        self.replicas, self.upkeep = Replicas(table), Upkeep(table)
        self.log = table.log(b"orders", self.number)
        table.topics[b"orders"].acquire()

    def _check(self):
        assert sum(process.reads for process in self.processes) <= 1, "two replicas read"
        assert sum(process.holds for process in self.processes) <= 1, "two replicas hold messages"

    def _any(self):
        return self.chance.choice(self.processes) if self.processes else None

    def publish(self):
        self.site.table.budget.append(self.log, [b"order"], 5)
        self.site.commit()

    def deploy(self):
        if len(self.processes) < 4:
            self.processes.append(Process(f"{self.chance.random():.9f} host:1"))

    def _open(self, process, intent):
        name = self.log.subscribers.subscribed(NAME)
        resumes = process.committed is not None
        if name and not resumes:  # As `Replicas.wait_for_reader` does.
            self.replicas._review(self.log, name)
            if name.seats and name.seats.awaits_reader:
                return
        # The broker may not have noticed yet that the earlier stream has ended.
        earlier, process.stream = process.stream, Stream()
        if earlier and self.chance.random() < 0.7:
            earlier.block.close()
        claim = Claim(next(self.serials), intent, resumes, process.key)
        request = Request(NAME, process.committed)
        seated = self.replicas.seated(process.stream, self.log, NAME, request, claim)
        process.seating = process.stream.block.enter_context(seated)
        if earlier:
            earlier.block.close()
        if process.seating.opening.must_be_stored:
            self.site.commit()
        assert not process.seating.opening.cursor.lost
        process.committed = max(process.committed or 0, process.seating.floor)
        process.next = max(process.next, process.committed)

    def _reopen(self, process):
        if process.stream is None or process.stream.is_reset:
            self._open(process, Intent.HOLDS if process.holds else Intent.IDLE)
        elif process.seating.role is Role.YIELDS and not process.holds:
            self._open(process, Intent.IDLE)

    def reopen(self):
        if process := self._any():
            self._reopen(process)

    def read(self):
        for process in self.processes:
            self._read(process)

    def _read(self, process):
        may_read = process.reads and process.seating.role is Role.READS
        if may_read and process.next < self.log.messages.end:
            assert process.next not in self.processed, "a message is processed twice"
            assert process.next >= self.log.messages.begin
            process.next += 1

    def acknowledge(self):
        for process in self.processes:
            self._acknowledge(process)

    def _acknowledge(self, process):
        if process.holds:
            self.processed.update(range(process.committed, process.next))
            process.committed = process.next
            if process.reads and self.chance.random() < 0.7:  # Otherwise it is still on its way.
                process.seating.acknowledge(process.committed)

    def stop(self):
        if process := self._any():
            self._acknowledge(process)
            if process.committed is not None:
                self._open(process, Intent.LEAVES)
                self.site.commit()
            self._end(process)

    def kill(self):
        if process := self._any():
            name = self.log.subscribers.subscribed(NAME)
            if name and name.seats and name.seats.reader == process.key:
                self.site.save_all()
                self.processed = {one for one in self.processed if one < name.seats.offset}
            self._end(process)

    def _end(self, process):
        self._cut(process)
        self.processes.remove(process)

    def cut(self):
        if process := self._any():
            self._cut(process)

    def _cut(self, process):
        if process.stream is not None:
            process.stream.block.close()
            process.stream = None

    def second(self):
        """A healthy process has a new stream before its seat expires."""
        for process in self.chance.sample(self.processes, len(self.processes)):
            self._reopen(process)
        self.site.now += 1
        self.replicas.review()
        self.site.finish(self.upkeep.run())

    def crash(self):
        """Restart the broker, without ending any stream first."""
        self.site.save_all()
        self.site.crash()
        self.site.table.commits._store = type(self.site._memory)()  # Nothing more reaches the disk.
        for process in self.processes:
            self._cut(process)
        self._start()

    def unshared(self):
        """Let a process that does not share read everything under the same name."""
        name = self.log.subscribers.subscribed(NAME)
        if name and name.seats and name.seats.is_attended:
            subscribing = self.site.table.subscribing
            with subscribing.subscribe(self.log, Request(NAME)) as opening:
                subscribing.acknowledge(self.log, opening.cursor, self.log.messages.end)
            self.unshared_end = self.log.messages.end

    def _settle(self):
        self.deploy()
        for _ in range(int(SEAT_SECONDS) + 1):
            self.acknowledge()
            self.second()
            for process in self.processes * 4:  # A round trip takes far less than a second.
                self._reopen(process)
                self._check()
        (reader,) = [process for process in self.processes if process.reads]
        keys = sorted(process.key for process in self.processes)
        assert reader.key == keys[self.number % len(keys)]
        for _ in range(self.log.messages.end):
            self._read(reader)
        self._acknowledge(reader)
        missing = set(range(self.unshared_end, self.log.messages.end)) - self.processed
        assert not missing, "a message is skipped"
