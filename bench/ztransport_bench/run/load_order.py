"""The order of a run's loads: the user's server is judged at a rate before it gets a heavier load.

A flood leaves a batch to write or a queue to work off, or uses up a rate limit. The windows after
it would blame the server for that, and no pause between them is long enough for every server.
Only a server that starts cold gets a flood first, which `settling` decides.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from dataclasses import replace
from itertools import groupby

from ztransport_bench.plan.workloads import Profile
from ztransport_bench.run.blocks import CONNECT, Cell, Place


def phases(profile: Profile) -> list[Profile]:
    """Return the plans to measure in turn.

    A target cannot be restarted. So its rates get all their windows and their sustained load
    first, and only then is its closed loop calibrated and measured.
    """
    if not (profile.targets and profile.rates and profile.closed_s):
        return [profile]
    return [replace(profile, closed_s=0.0), replace(profile, p99_s=None)]


def blocks(profile: Profile, places: Iterable[Place]) -> list[list[Place]]:
    """Group windows by block. With the user's code, the user's rates come first.

    The other loads follow, lightest first. Blocks that share processes are then one group.
    """
    by_block = [list(block) for _, block in groupby(places, lambda place: place.block)]
    if not profile.handlers:
        return by_block
    generations: list[list[Place]] = []
    for block in by_block:
        if not generations or profile.restarts_at(block[0].block):
            generations.append([])
        generations[-1] += block
    return [_sort_by_load(generation, profile) for generation in generations]


def join_groups(profile: Profile, first: list[Place], second: list[Place]) -> list[Place]:
    """Return one group in place of two, for processes that serve both."""
    return _sort_by_load([*first, *second], profile)


def _turn(cell: Cell, profile: Profile) -> int:
    """New connections follow the rates with which they are compared, on servers as warm."""
    if not profile.rates:
        return 0
    if cell.load == CONNECT:
        return 1
    return 0 if cell.rate in profile.rates else 2


def _sort_by_load(places: Sequence[Place], profile: Profile) -> list[Place]:
    """Put the user's rates first, then the other rates, then the closed loop, and renumber them.

    Even a lighter load must not come first, because a pause that it met would not be judged. If
    each size has its own processes, the loads of one size stay together.
    """
    has_own_processes = profile.starts_per_generation > 1

    def rank(place: Place) -> tuple[int, int, float]:
        cell = place.cell
        start = profile.workloads.index(cell.workload) if has_own_processes else 0
        return start, _turn(cell, profile), cell.rate or math.inf

    next_orders: dict[int, int] = {}
    for place in places:
        next_orders.setdefault(place.block, place.order)
    renumbered = []
    for place in sorted(places, key=rank):
        renumbered.append(replace(place, order=next_orders[place.block]))
        next_orders[place.block] += 1
    return renumbered
