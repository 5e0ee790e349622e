"""The program that measures one group: it joins, kills and removes members, and times that."""

from __future__ import annotations

import json
import math
import random
import statistics
import sys
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from comparisons.membership import isolation, loss
from comparisons.membership.group import SEEDS, Fact, Group, Process
from ztransport_bench.host.errors import BenchError

# How many members are killed or leave, and the pause after each. The pause lets the gossip about
# one departure (nearly) finish before the next.
KILLS = 10
KILL_EVERY_SECONDS = 8.5
LEAVES = 8
LEAVE_EVERY_SECONDS = 1.5
WAVE_SECONDS_MAX = 15.0
SETTLE_SECONDS = 6.0
IDLE_SECONDS = 15.0
NOTICE_SECONDS = 12.0
LEAVE_SECONDS = 3.0
BIND_SECONDS = 0.3
READY = "ready"


@dataclass(frozen=True, slots=True)
class Cell:
    """One measured configuration: the membership library, group size, and UDP loss in percent."""

    contender: str
    size: int
    loss: float


class Scene:
    """Takes one group of members through a mass join, an idle period, kills and graceful leaves."""

    def __init__(self, cell: Cell, group: Group) -> None:
        self._cell = cell
        self._group = group
        self._random = random.Random(f"{cell.size} {cell.loss}")
        self._joined: list[Process] = []
        self._killed: dict[str, float] = {}
        self._loss_from: list[Process] = []

    def prepare(self) -> None:
        """Start all processes, including the spares that later replace killed members."""
        self._group.start(self._cell.size + KILLS)

    def run(self) -> dict[str, Any]:
        """Run all phases in sequence, and return their results."""
        results = {"wave": self._wave()}
        self._impose_loss()
        self._group.listen(SETTLE_SECONDS)
        results["idle"] = self._idle()
        results["kills"] = self._kills()
        results["leaves"] = self._leaves()
        results["false"] = self._false_positives()
        return results

    def _wave(self) -> dict[str, Any]:
        self._joined = self._group.processes[: self._cell.size]
        begun = time.monotonic()
        for process in self._joined:
            process.say("join")
        self._group.wait(WAVE_SECONDS_MAX, lambda: self._group.count("full") == self._cell.size)
        full = [fact.at - begun for fact in self._group.facts if fact.fact == "full"]
        return {**_summary(full), "unfinished": self._cell.size - len(full)}

    def _impose_loss(self) -> None:
        for process in self._joined:
            if self._cell.loss and process not in self._loss_from:
                self._loss_from.append(process)
                if not loss.impose(process.pid, self._cell.loss / 100):
                    raise BenchError(f"{process.name} has no UDP socket to lose datagrams at")

    def _idle(self) -> dict[str, float]:
        before = [isolation.cpu_seconds(process.pid) for process in self._joined]
        with isolation.counted() as traffic:
            self._group.listen(IDLE_SECONDS)
        after = [isolation.cpu_seconds(process.pid) for process in self._joined]
        member_seconds = IDLE_SECONDS * len(self._joined)
        return {
            "udp_payload_bytes_per_second": traffic.udp_payload / member_seconds,
            "payload_bytes_per_second": (traffic.udp_payload + traffic.tcp_payload)
            / member_seconds,
            "packet_bytes_per_second": traffic.whole / member_seconds,
            "cpu_ms_per_second": 1e3 * (sum(after) - sum(before)) / member_seconds,
        }

    def _victim(self) -> Process:
        candidates = [process for process in self._joined[SEEDS:] if process.running]
        return self._random.choice(candidates)

    def _kills(self) -> dict[str, Any]:
        spares = self._group.processes[self._cell.size :]
        for spare in spares:
            victim = self._victim()
            self._killed[victim.name] = victim.kill()
            spare.say("join")
            self._joined.append(spare)
            self._group.listen(BIND_SECONDS)
            self._impose_loss()
            self._group.listen(KILL_EVERY_SECONDS - BIND_SECONDS)
        self._group.listen(NOTICE_SECONDS)
        return self._summarise_detection(set(self._killed) | {spare.name for spare in spares})

    def _summarise_detection(self, transient: set[str]) -> dict[str, Any]:
        """Summarise failure detection times, as seen by members that ran through all kills."""
        observers = [process.name for process in self._joined if process.name not in transient]
        first_delays_s = []
        spreads_s = []
        delays_s = []
        unnoticed = 0
        for name, killed_at in self._killed.items():
            times = {fact.observer: fact.at - killed_at for fact in self._events("failed", name)}
            seen = [times[observer] for observer in observers if observer in times]
            unnoticed += len(observers) - len(seen)
            if seen:
                first_delays_s.append(min(seen))
                spreads_s.append(max(seen) - min(seen))
                delays_s += seen
        return {
            "kills": len(self._killed),
            "seconds_to_each": _summary(delays_s),
            "seconds_to_first": _summary(first_delays_s),
            "seconds_from_first_to_last": _summary(spreads_s),
            "unnoticed": unnoticed,
        }

    def _events(self, kind: str, member: str) -> list[Fact]:
        return [fact for fact in self._group.facts if fact.fact == kind and fact.member == member]

    def _leaves(self) -> dict[str, Any]:
        leavers: list[Process] = []
        for _ in range(LEAVES):
            leaver = self._victim()
            leaver.leave()
            leavers.append(leaver)
            self._group.listen(LEAVE_EVERY_SECONDS)
        self._group.listen(LEAVE_SECONDS)
        observers = {process.name for process in self._joined if process.running}
        begun = {fact.observer: fact.at for fact in self._group.facts if fact.fact == "leaving"}
        delays_s = []
        missed = 0
        for leaver in leavers:
            events = {fact.observer: fact.at for fact in self._events("left", leaver.name)}
            delays_s += [events[name] - begun[leaver.name] for name in observers & set(events)]
            missed += len(observers - set(events))
        return {**_summary(delays_s), "leaves": len(leavers), "missed": missed}

    def _false_positives(self) -> dict[str, int]:
        def count_about_living(kind: str) -> int:
            facts = [fact for fact in self._group.facts if fact.fact == kind]
            return sum(1 for fact in facts if fact.at < self._killed.get(fact.member, math.inf))

        return {
            "deaths": count_about_living("failed"),
            "suspicions": count_about_living("suspected"),
        }


def _summary(values: list[float]) -> dict[str, float | None]:
    """Nearest-rank percentiles; None without values."""
    ordered = sorted(values)

    def rank(share: float) -> float | None:
        return ordered[max(0, math.ceil(share * len(ordered)) - 1)] if ordered else None

    return {
        "count": len(ordered),
        "min": rank(0),
        "p50": statistics.median(ordered) if ordered else None,
        "p99": rank(0.99),
        "max": rank(1),
    }


def main(given: list[str]) -> None:
    """Measure one member group in this process's network namespace, and print the results as JSON.

    It prints "ready" once the members have started, and then waits for a line on standard input.
    """
    arguments = json.loads(given[0])
    cell = Cell(**arguments["cell"])
    isolation.raise_loopback()
    with Group(arguments["command"], cell.size, Path(arguments["errors"])) as group:
        scene = Scene(cell, group)
        scene.prepare()
        print(READY, flush=True)
        if sys.stdin.readline():
            print(json.dumps(scene.run()))


if __name__ == "__main__":
    main(sys.argv[1:])
