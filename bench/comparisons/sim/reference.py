"""A Monte Carlo model of ideal push gossip, as the reference for simulated dissemination.

In every tick, each member that knows the rumour sends it to three random others, until it has sent
it 4⌈log10(N + 1)⌉ times. Datagrams are lost independently, and a member starts sending in the tick
after it is reached. The model shares no code with the simulator or the protocol.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

import numpy as np

FANOUT = 3
BUDGET = 4
TICKS_MAX = 40


@dataclass(frozen=True, slots=True)
class Reference:
    """How fast a rumour spreads under ideal gossip.

    `half`, `most` and `all` are the median gossip ticks until it reaches 50 %, 99 % and 100 % of
    the members. `curve` is the mean share of members reached after each tick.
    """

    half: float
    most: float
    all: float
    curve: list[float]


def _history(members: int, loss: float, random: np.random.Generator) -> list[int]:
    budget = BUDGET * math.ceil(math.log10(members + 1))
    left = np.zeros(members, dtype=np.int64)
    knows = np.zeros(members, dtype=bool)
    knows[0], left[0] = True, budget
    reached = [1]
    for _ in range(TICKS_MAX - 1):
        senders = np.flatnonzero(left > 0)
        sends = np.repeat(senders, np.minimum(left[senders], FANOUT))
        left[senders] -= np.minimum(left[senders], FANOUT)
        targets = (sends + 1 + random.integers(0, members - 1, sends.size)) % members
        arrived = targets[random.random(sends.size) >= loss]
        new = np.unique(arrived[~knows[arrived]])
        knows[new], left[new] = True, budget
        reached.append(int(knows.sum()))
    return reached


def reference(members: int, loss: float, runs: int, seed: int) -> Reference:
    """Simulate the spread of a rumour among `members`, `runs` times, with `loss` from 0 to 1.

    Each median covers only the runs that reach its share of the members, and is NaN if none does.
    """
    random = np.random.default_rng(seed)
    histories = np.array([_history(members, loss, random) for _ in range(runs)])

    def ticks(count: int) -> float:
        far = histories[histories[:, -1] >= count]
        return float(np.median(np.argmax(far >= count, axis=1))) if far.size else math.nan

    return Reference(
        half=ticks(math.ceil(members / 2)),
        most=ticks(math.ceil(members * 0.99)),
        all=ticks(members),
        curve=[float(share) for share in histories.mean(axis=0) / members],
    )
