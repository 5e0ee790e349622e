"""Schedules: everything that determines one run, as far as real sockets allow."""

from __future__ import annotations

import random
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import product

SECOND_CHANCE = 0.25
SECOND_STEPS_MAX = 12
"""How often a disturbance is followed by a second one, and after how many steps at most."""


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
        for number, name in product(range(steps), shuffled):
            timed = [(name, step := orders[name][number])]
            if seconds and chooser.random() < SECOND_CHANCE:
                timed.append((chooser.choice(seconds), step + chooser.randint(1, SECOND_STEPS_MAX)))
            yield replace(self, seed=chooser.randrange(1_000_000), disturbances=tuple(timed))
