"""Compares what the replicas have processed with what the brokers have confirmed."""

from collections import Counter
from itertools import takewhile
from pathlib import Path
from typing import NamedTuple


class Row(NamedTuple):
    """One processing of a message. Its times are those of `time.monotonic`."""

    partition: int
    offset: int
    pid: int
    kind: str
    sent: float
    began: float
    ended: float


class Ledger:
    """Follows the files of `programs` in the current folder."""

    def __init__(self):
        self.rows, self.confirmed = [], set()
        self.faulty = set()
        """The ids of the replicas that were killed or frozen, whose work may be repeated."""
        self._read = Counter()

    def _new_lines(self, name):
        with Path(name).open("a+b") as file:
            file.seek(self._read[name])
            *lines, _ = file.read().split(b"\n")
        self._read[name] += sum(len(line) + 1 for line in lines)
        return [line.decode().split() for line in lines]

    def update(self):
        self.confirmed.update(tuple(map(int, words)) for words in self._new_lines("confirmed"))
        for words in self._new_lines("processed"):
            self.rows.append(Row(*map(int, words[:3]), words[3], *map(float, words[4:])))

    def since(self, time):
        """Return the rows of the work that has begun after ``time``."""
        self.update()
        recent = takewhile(lambda row: row.ended > time - 1, reversed(self.rows))
        return sorted((row for row in recent if row.began > time), key=lambda row: row.began)

    def missing(self):
        self.update()
        return self.confirmed - {row[:2] for row in self.rows}

    def tally(self):
        """Count the messages, the handovers, and what must not happen."""
        found = Counter(confirmed=len(self.confirmed), lost=len(self.missing()))
        processed_by, last = {}, {}
        for row in sorted(self.rows, key=lambda row: row.began):
            former = last.get(row.partition, row)
            if (pid := processed_by.get(row[:2])) is not None:
                found["repeated after a fault" if self.faulty & {pid, row.pid} else "repeated"] += 1
            elif not self.faulty & {former.pid, row.pid}:
                found["reordered"] += row.offset < former.offset
                found["overlapping"] += former.pid != row.pid and row.began < former.ended
            found["handovers"] += former.pid != row.pid
            processed_by[row[:2]] = row.pid
            last[row.partition] = row
        return found
