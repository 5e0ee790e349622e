"""Reads what the trial's processes print, and checks it against the guarantees."""

import json
import time
from collections import Counter, defaultdict

SUBSCRIBERS = ("w0", "w1", "a")
PARTITIONS = 3
RECOVERY_SECONDS_MAX = 60


class Ledger:
    """The rows that the processes have printed, by kind."""

    def __init__(self, folder):
        self._folder, self._read = folder, Counter()
        self.rows, self.made, self.got = defaultdict(list), Counter(), Counter()

    def update(self):
        for path in self._folder.glob("*.out"):
            with path.open("rb") as file:
                file.seek(self._read[path])
                *lines, _ = file.read().split(b"\n")
            for line in lines:
                self._read[path] += len(line) + 1
                if line.startswith(b"made "):
                    self.made[line[5:].decode()] += 1
                elif line.startswith(b'{"kind"'):
                    row = json.loads(line)
                    self.rows[row["kind"]].append(row)
                    if row["kind"] == "got":
                        self.got[row["host"], row["name"]] += 1

    def wait(self, condition):
        """Return the seconds until the condition holds, or `None` if it never does."""
        began = time.time()
        while time.time() < began + RECOVERY_SECONDS_MAX:
            self.update()
            if condition():
                return time.time() - began
            time.sleep(0.25)
        return None

    def recovery(self):
        """Wait until earlier calls have ended, and new ones reach a worker and all subscribers."""
        now = time.time()

        def has_recovered():
            ended = sum(row["began"] < now for row in self.rows["ok"] + self.rows["failed"])
            new = [row for row in self.rows["ok"] if row["began"] > now]
            served = {
                row.get("partition")
                for row in new
                if (self.made[row["name"]] and row["flow"] == "put")
                or (row["flow"] == "publish" and all(self.got[x, row["name"]] for x in SUBSCRIBERS))
            }
            return len(served) == 4 and ended == sum(
                row["began"] < now for row in self.rows["call"]
            )

        return self.wait(has_recovered)

    def tally(self, begin, end, broker_ends):
        """Count what became of the calls that ended between two times."""
        found = Counter()
        for row in self.rows["ok"] + self.rows["failed"]:
            if begin <= row["at"] < end:
                found["calls"] += 1
                found[f"failed {row['flow']}"] += row["kind"] == "failed"
                found.update(self._outcomes(row, broker_ends))
        found["gaps"] = sum(begin <= row["at"] < end for row in self.rows["gap"])
        return found

    def _outcomes(self, row, broker_ends):
        name, is_ok = row["name"], row["kind"] == "ok"
        counts = (
            [self.made[name]] if row["flow"] == "put" else [self.got[x, name] for x in SUBSCRIBERS]
        )
        if any(counts) and row.get("is_safe"):
            yield "ran though retry_safe"
        if max(counts) > 1:
            yield "jobs twice" if row["flow"] == "put" else "repeated"
        if is_ok and row["flow"] == "put" and not counts[0]:
            yield "jobs lost"
            if not any(killed and 0 < at - row["began"] < 30 for at, killed in broker_ends):
                yield "lost without a crash"
        for host in SUBSCRIBERS if is_ok and row["flow"] == "publish" else ():
            if not self.got[host, name]:
                yield "missed"
