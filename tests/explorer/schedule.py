"""Schedules: everything that determines one run, as far as real sockets allow."""

from __future__ import annotations

import random
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import product
from pathlib import Path

SECOND_CHANCE = 0.7
SECOND_STEPS_MAX = 12
"""How often a disturbance is followed by a second one, and after how many steps at most."""

ABRUPT_WEIGHT = 4
"""How much likelier a second disturbance is if it ends a node abruptly. Faults of shutdown need
one node that is gone, and another that gives up meanwhile."""

NEARBY_STEPS = 3
"""How far the replay of a schedule moves its disturbances, since changed code has other steps."""


@dataclass(frozen=True)
class Schedule:
    scenario: str
    backend: str
    limits: str
    """``"default"``, or ``"tiny"`` for limits at which every queue and pool fills."""
    seed: int
    """Chooses where time slices run out, Trio's order of tasks, and the connections to cut."""
    disturbances: tuple[tuple[str, int], ...] = ()
    """Names such as ``"drain-server"``, each with the step after which it happens."""

    def __str__(self) -> str:
        timed = [f"{name}@{step}" for name, step in self.disturbances]
        return ":".join([self.scenario, self.backend, self.limits, str(self.seed), *timed])

    @classmethod
    def parse(cls, text: str) -> Schedule:
        scenario, backend, limits, seed, *timed = text.split(":")
        pairs = (each.split("@") for each in timed)
        return cls(scenario, backend, limits, int(seed), tuple((n, int(s)) for n, s in pairs))

    @property
    def names(self) -> list[str]:
        return [name for name, _ in self.disturbances]

    def disturbed(self, names: Sequence[str], steps: int) -> Iterator[Schedule]:
        """Yield a schedule for each disturbance and step, in an order that the seed chooses."""
        chooser = random.Random(str(self))
        shuffled = chooser.sample(names, len(names))
        orders = {name: chooser.sample(range(1, steps + 1), steps) for name in names}
        # "kill-all" only comes first: a server that is starting would wait for its dead backend.
        seconds = [name for name in names if name != "kill-all"]
        weights = [ABRUPT_WEIGHT if name.startswith(("kill", "expire")) else 1 for name in seconds]
        for number, name in product(range(steps), shuffled):
            timed = [(name, step := orders[name][number])]
            if seconds and chooser.random() < SECOND_CHANCE:
                (second,) = chooser.choices(seconds, weights)
                timed.append((second, step + chooser.randint(1, SECOND_STEPS_MAX)))
            yield replace(self, seed=chooser.randrange(1_000_000), disturbances=tuple(timed))

    def nearby(self) -> Iterator[Schedule]:
        """Yield this schedule, and then copies whose disturbances come earlier or later."""
        for shift in sorted(range(-NEARBY_STEPS, NEARBY_STEPS + 1), key=abs):
            shift = max(shift, 1 - self.disturbances[0][1])
            yield replace(self, disturbances=tuple((n, at + shift) for n, at in self.disturbances))


def regressions() -> list[Schedule]:
    """Return the schedules that have found a fault."""
    lines = Path(__file__).with_name("regressions.txt").read_text().splitlines()
    return [Schedule.parse(line) for line in lines if line and not line.startswith("#")]
