"""Random operations on a broker's topics. Each is checked against the ledger.

The invariant is the promise: a confirmed message stays, ahead of each name that has yet to
acknowledge it, and until a first name has. Only a timer ends that, and the name then learns the
exact number that it has lost.
"""

import copy
import itertools
import math
import random
from contextlib import ExitStack
from dataclasses import dataclass, replace

import ztransport as zt
from tests.support.topic_model.ledger import Book, Debt, Ledger, Position
from tests.support.topic_model.site import Site
from ztransport._broker import wire
from ztransport.broker._requests import request_of
from ztransport.topics import _upkeep
from ztransport.topics._rules import Rules

TOPICS = [b"orders", b"bills", b"dead", b"prices.eu", b"reply"]
NAMES = ["billing", "mailer", "audit"]
OPERATIONS = {
    "publish": 10,
    "subscribe": 8,
    "view": 2,
    "acknowledge": 9,
    "leave": 6,
    "unsubscribe": 1,
    "wait": 4,
    "commit": 2,
    "peek": 1,
    "move": 1,
    "drop": 0.5,
    "restart": 1,
    "crash": 1,
    "snapshot": 0.5,
    "restore": 0.5,
}


@dataclass
class Stream:
    place: tuple[bytes, int]
    name: str | None
    log: object
    cursor: object
    stamp: int
    block: ExitStack


class Scenario:
    def __init__(self, seed, folder=None):
        self.chance = chance = random.Random(seed)
        self.site, self.ledger = Site(folder), Ledger()
        self.streams, self.all_positions, self.backup = [], [], None
        self.payloads = (b"%06d" % number for number in itertools.count())
        self.hold, self.grace = chance.choice([(None, math.inf)] * 3 + [(30, math.inf), (None, 50)])
        self.topics = TOPICS[: chance.choice([1, 2, 5])]
        self.rules = Rules(
            partitions=chance.choice([1, 2]),
            topics_max=chance.choice([2, 99]),
            bytes_max=chance.choice([16_000, 1 << 30]) // (5 if folder else 1),
            queue_messages_max=chance.choice([4, math.inf, math.inf]),
            queue_bytes_max=math.inf,
            subscriptions_max=99,
            retention=chance.choice([0, 25, 3_600]),
            declared=chance.choice([{}, {}, {b"orders": ("billing",)}]),
            live=("prices.*",),
        )
        self.history = []

    @property
    def table(self):
        return self.site.table

    def run(self, steps=120):
        with self.site.running():
            self._start()
            for name in self.chance.choices([*OPERATIONS], OPERATIONS.values(), k=steps):
                self.history.append(name)
                getattr(self, name)()
                self.check()

    def _start(self):
        self.site.start(self.rules, self.hold, self.grace)
        self.upkeep = _upkeep.Upkeep(self.table)
        self.started_at = self.site.now

    def _open(self, place, block):
        """Open a partition and its book, or return `None` if the broker rightly refuses."""
        topic, number = place
        try:
            log = block.enter_context(self.table.using(topic, number))
        except zt.LimitExceeded as error:
            if "topics_max" in error.text:
                busy = [name for name in self.table.topics if self._is_busy(name)]
                assert len(busy) >= self.rules.topics_max, "an idle topic was not closed"
            return None
        self.check()  # Making way may have removed others.
        book = self.ledger.books.get(place)
        if book is None:
            self._add_book(place, log)
        return log

    def _add_book(self, place, log):
        topic, now = place[0], self.site.now
        origin = log.messages.origin
        assert origin >= self.ledger.removed_end or not log.messages.size, "offsets are reused"
        book = Book(origin, self.rules.is_live(topic.decode()), reached=origin, begin=origin)
        for sibling in self.ledger.of_topic(topic):
            for name, debt in sibling.debts.items():
                if debt.is_whole and not debt.is_given_up:
                    book.debts[name] = Debt(origin, origin, now, now, True, has_read=True)
        for name in self.rules.declared.get(topic, ()):
            book.debts.setdefault(name, Debt(origin, origin, now, now))
        self.ledger.books[place] = book

    def _is_busy(self, topic):
        if any(stream.place[0] == topic for stream in self.streams):
            return True
        books = self.ledger.of_topic(topic)
        return any(debt.next < book.end for book in books for debt in book.debts.values())

    def _place(self):
        return self.chance.choice(self.topics), self.chance.randrange(self.rules.partitions)

    def _log(self, place):
        topic = self.table.look_at(place[0])
        return topic and topic.logs.get(place[1])

    def publish(self):
        place = self._place()
        with ExitStack() as block:
            if (log := self._open(place, block)) is None:
                return
            book = self.ledger.books[place]
            batch = [next(self.payloads) for _ in range(self.chance.randint(1, 3))]
            count = self.table.budget.append(log, batch, sum(map(len, batch)))
            if count < len(batch) and self.rules.bytes_max > 1e6:
                backlog = book.end + count - min(book.first_owed(), book.end)
                assert backlog >= self.rules.queue_messages_max, "a message was refused needlessly"
            self.commit()
            for payload in batch[:count]:
                book.publish(payload, self.site.now)

    def commit(self):
        self.site.commit()

    def view(self):
        self._subscribe(None)

    def subscribe(self):
        self._subscribe(self.chance.choice(NAMES))

    def _subscribe(self, name):
        place, block = self._place(), ExitStack()
        if (log := self._open(place, block)) is None:
            return
        is_whole = self.chance.random() < 0.5
        start = self.chance.choice([None, None, None, 0.0, math.inf, self.site.now - 15])
        position = None
        if self.all_positions and self.chance.random() < 0.3:
            own = [one for one in self.all_positions if (one.topic, one.number) == place]
            position = self.chance.choice(
                self.chance.choice([own, own, None]) or self.all_positions
            )
        try:
            request = self._request(log, name, position, is_whole)._replace(start=start)
        except zt.Rejected:
            block.close()
            is_own = (position.topic, position.number) == place
            assert not (is_own and position in self.ledger.positions), "a position was refused"
            return
        opening = block.enter_context(self.table.subscribing.subscribe(log, request))
        stamp = self.site.finish(
            self.table.subscribing.stored_stamp(log, must_flush=opening.must_be_stored)
        )
        stream = Stream(place, name, log, opening.cursor, stamp, block)
        self._check_start(stream, position, start, is_whole)
        self.streams.append(stream)
        assert self._read(log, stream.cursor.offset) == self.ledger.books[place].payloads(
            stream.cursor.offset
        )

    def _request(self, log, name, position, is_whole):
        metadata = {wire.WHOLE_KEY: b"%d" % is_whole}
        if name is None:
            metadata[wire.VIEW_KEY] = b""
        if position is not None:
            metadata[wire.POSITION_KEY] = wire.POSITION.pack(position.offset, position.epoch)
            metadata[wire.STAMP_KEY] = b"%d" % position.stamp
        return request_of(metadata, self.table.epoch, self.table, log, name or "viewer")

    def _read(self, log, offset):
        messages = []
        while more := self.table.history.read(log, offset + len(messages)):
            messages += more
        return messages

    def _check_start(self, stream, position, start, is_whole):
        book, cursor = self.ledger.books[stream.place], stream.cursor
        begin, now = stream.log.messages.begin, self.site.now
        debt = book.debts.get(stream.name)
        if position is not None:
            self._check_position(stream, position, debt)
        elif debt is not None:
            assert cursor.offset == max(begin, debt.next)
            assert cursor.lost == max(0, begin - debt.next), "a loss has the wrong number"
        elif start is not None or stream.name is None:
            assert cursor.offset == book.first_from(begin, math.inf if start is None else start)
            assert not cursor.lost
        else:
            self._check_default_start(stream, book)
        if stream.name is None:
            return
        first = cursor.offset - cursor.lost
        if debt is None:
            book.marks.pop(stream.name, None)
            # A new name's position says that it has had everything before.
            offset = first if position is None else min(first, max(begin, book.reached))
            debt = book.debts[stream.name] = Debt(offset, offset, now, now)
        book.acknowledge(stream.name, debt.next, first)
        debt.is_whole |= is_whole
        debt.has_read = True

    def _check_position(self, stream, position, debt):
        """A position may skip only messages that its subscriber has really had."""
        book, offset = self.ledger.books[stream.place], stream.cursor.offset
        harmless = max(stream.log.messages.begin, debt.next if debt else 0)
        if position.epoch != self.table.epoch:
            assert offset <= harmless or stream.name is None
        elif offset > harmless:
            assert book.payloads(offset - 1, offset) == [position.last_payload], "it skips messages"

    def _check_default_start(self, stream, book):
        cursor, begin = stream.cursor, stream.log.messages.begin
        mark = book.marks.get(stream.name)
        since = self.site.now - self.rules.retention + 0.5
        wanted = [book.first_from(begin, since), *(one for one in book.unread if one >= begin)]
        wanted += [max(begin, one.cursor.offset) for one in self._named_streams(stream.place)]
        assert cursor.offset <= max(mark or 0, min(wanted)), "a new name skips messages"
        assert cursor.offset >= (mark or 0), "a name that has unsubscribed gets messages twice"
        if mark is None:
            gone = {offset for offset in book.unread if offset < begin}
            assert cursor.lost >= len(gone), "a new name is not told of unread messages"
            book.unread -= gone

    def _named_streams(self, place, name=None):
        streams = [one for one in self.streams if one.place == place and one.name]
        return [one for one in streams if name in (None, one.name)]

    def acknowledge(self):
        if not self.streams:
            return
        stream = self.chance.choice(self.streams)
        book, begin = self.ledger.books[stream.place], stream.cursor.offset
        first = begin - stream.cursor.lost
        end = min(book.end, begin + self.chance.choice([0, 1, 2, 99]))
        self.table.subscribing.acknowledge(stream.log, stream.cursor, end)
        if stream.name:
            book.acknowledge(stream.name, first, end)
            if end > begin:
                book.debts[stream.name].active_at = self.site.now
        if end > book.origin and end > begin:
            (payload,) = book.payloads(end - 1, end)
            position = Position(*stream.place, self.table.epoch, stream.stamp, end, payload)
            self.ledger.positions.append(position)
            self.all_positions.append(position)

    def leave(self):
        if self.streams:
            self._close(self.chance.choice(self.streams))

    def unsubscribe(self):
        if not self.streams:
            return
        stream = self.chance.choice(self.streams)
        stream.cursor.unsubscribe()
        self._close(stream)
        self.commit()
        if stream.name and not self._named_streams(stream.place, stream.name):
            book = self.ledger.books[stream.place]
            book.marks[stream.name] = book.debts.pop(stream.name).next

    def _close(self, stream):
        self.streams.remove(stream)
        stream.block.close()
        if stream.name:
            self.ledger.books[stream.place].debts[stream.name].left_at = self.site.now

    def wait(self):
        self.site.now += self.chance.choice([1, 10, 40, 4_000])
        self.upkeep._seconds += self.chance.choice([0, 59 - self.upkeep._seconds % 60])
        self.site.finish(self.upkeep.run())
        self.check()
        self.ledger.note_stored()
        for place, book in self.ledger.books.items():
            log = self._log(place)
            cursors = [one.cursor.offset for one in self._named_streams(place)]
            # A batch has up to three messages, and is deleted whole.
            last_needless = min([book.first_owed(), *cursors]) - 3
            if log.messages.begin <= last_needless:
                age = self.site.now - book.time_at(log.messages.begin)
                assert age < self.rules.retention, "a message outlasts the retention"

    def peek(self):
        place = self._place()
        with self.table.visiting(place[0]) as topic:
            if log := topic and topic.logs.get(place[1]):
                begin = log.messages.begin
                assert self._read(log, begin) == self.ledger.books[place].payloads(begin)

    def move(self):
        place, name = self._place(), self.chance.choice(NAMES)
        book = self.ledger.books.get(place)
        if book is None or name not in book.debts or self._named_streams(place, name):
            return
        with self.table.visiting(place[0]) as topic:
            log = topic.logs[place[1]]
            offset = self.chance.randint(log.messages.begin, log.messages.end)
            log.subscribers.move(log.subscribers.names[name], offset)
            self.table.commits.include(log)
        self.commit()
        book.debts[name] = replace(book.debts[name], next=offset, stored=offset, is_given_up=False)
        book.unread -= set(range(book.reached, offset))
        book.reached = max(book.reached, offset)

    def drop(self):
        """Drop in steps, of which a crash may allow only the first."""
        place = self._place()
        if (book := self.ledger.books.get(place)) is None:
            return
        with self.table.visiting(place[0]) as topic:
            log = topic.logs[place[1]]
            is_done = self.table.budget.drop_some(log, book.end)
            while not is_done and self.chance.random() < 0.9:
                is_done = self.table.budget.drop_some(log, book.end)
            book.reached = max(book.reached, book.end if is_done else log.subscribers.consumed)
            book.unread = {offset for offset in book.unread if offset >= book.reached}
            self.commit()
            if is_done:
                cursors = [one.cursor.offset for one in self._named_streams(place)]
                assert log.messages.begin > min([book.first_owed(), *cursors]) - 3
        self.table.remove_if_unused(topic)
        self.commit()
        if not is_done:
            self.check()
            self.crash()

    def _stop(self):
        for stream in [*self.streams]:
            self._close(stream)
        self.site.save_all()
        self.ledger.note_stored()
        self.site.crash()

    def restart(self):
        self._stop()
        if self.chance.random() < 0.3:
            self.rules = replace(self.rules, partitions=min(3, self.rules.partitions + 1))
        self._start()

    def crash(self):
        self.site.crash()
        streams, self.streams = self.streams, []
        for stream in streams:  # This changes only the table that has crashed.
            stream.block.close()
        self._start()
        for place, book in [*self.ledger.books.items()]:
            log = self._log(place)
            if log is None and not book.messages:
                del self.ledger.books[place]
            elif log is not None:
                self._undo_acknowledgements(book, log)

    def _undo_acknowledgements(self, book, log):
        for name, debt in book.debts.items():
            if kept := log.subscribers.subscribed(name):
                assert debt.stored <= kept.offset <= debt.next, "a crash has moved a name"
                debt.next = kept.offset
                debt.is_given_up = not kept.is_held
        assert log.subscribers.consumed <= book.reached
        book.reached = log.subscribers.consumed
        book.begin = log.messages.begin

    def snapshot(self):
        self._stop()
        self.backup = self.site.snapshot(), copy.deepcopy(self.ledger), self.rules
        self._start()

    def restore(self):
        if self.backup is not None:
            self._stop()
            snapshot, ledger, self.rules = self.backup
            self.ledger = copy.deepcopy(ledger)
            self.site.now += 1
            self.site.restore(snapshot, keeps_epoch=self.chance.random() < 0.5)
            self._start()

    def check(self):
        for place, book in [*self.ledger.books.items()]:
            log = self._log(place)
            self._check_names(place, book, log)
            if log is None:
                assert book.first_owed() >= book.end, "a topic was removed with its messages"
                self.ledger.removed_end = max(self.ledger.removed_end, book.end)
                del self.ledger.books[place]
            else:
                assert log.messages.end == book.end
                self._check_messages(book, log)
        table = self.table
        assert table.budget.used == sum(topic.size for topic in table.topics.values())
        closed = [self._log(place) for place in self.ledger.books if place[0] not in table.topics]
        assert table.closed.size == sum(log.messages.size + 1_024 for log in closed)

    def _check_names(self, place, book, log):
        for name, debt in [*book.debts.items()]:
            kept = log and log.subscribers.subscribed(name)
            if not debt.is_given_up and not (kept and kept.is_held):
                assert self._may_give_up(place, name, debt), f"{name} is forgotten"
            debt.is_given_up = not (kept and kept.is_held)
            if kept is None:
                assert debt.next >= book.end, f"{name} will not learn of its loss"
                del book.debts[name]
            else:
                assert kept.offset == debt.next
        for name in self.rules.declared.get(place[0], ()) if log else ():
            if name not in book.debts and (kept := log.subscribers.subscribed(name)):
                now = self.site.now  # It has unsubscribed, and opening the topic declares it again.
                book.debts[name] = Debt(kept.offset, kept.offset, now, now)
                assert kept.offset >= book.marks.pop(name, 0)

    def _may_give_up(self, place, name, debt):
        now = self.site.now
        is_absent = not self._named_streams(place, name)
        if is_absent and now - max(debt.left_at, self.started_at) >= self.grace:
            return True
        hold = self.hold or 20
        has_timer = self.hold is not None or self.grace < math.inf
        siblings = [book.debts.get(name) for book in self.ledger.of_topic(place[0])]
        is_worker = not debt.has_read and any(one and one.has_read for one in siblings)
        return (has_timer or is_worker) and now - max(debt.active_at, self.started_at) >= hold

    def _check_messages(self, book, log):
        begin = log.messages.begin
        first_unread = book.end if book.is_live else book.reached
        assert begin <= max(book.origin, first_unread), "unread messages are deleted"
        for name, debt in book.debts.items():
            # A name's offset can be before the oldest message only as the record of a loss.
            if not debt.is_given_up and debt.next >= book.begin:
                assert begin <= debt.next, f"messages for {name} are deleted"
            elif not debt.is_given_up:
                assert begin == book.begin, f"more messages for {name} are deleted"
        book.begin = begin
