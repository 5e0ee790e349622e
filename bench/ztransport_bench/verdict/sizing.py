"""Estimates how many servers a rate needs, from the rate to plan with for one of them."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import NamedTuple

from ztransport_bench.verdict.judged import Judged


class Sizing(NamedTuple):
    """The servers that a rate needs, if the load divides evenly among them."""

    variant: str
    """The variant that passed sustained load."""
    planned_rate: float
    """That variant's rate to plan with."""
    servers: Mapping[str, int]
    """The estimate for each variant that has one."""


def estimate_servers(judged: Judged, rate: float) -> Sizing | None:
    """Size a rate by a decision on the run's own question; None without a rate to plan with.

    A variant without a sustained load of its own gets the same share of its capacity as the
    recommended one.
    """
    trials = judged.evidence.trials
    tested = [name for name in judged.recommended if trials[name].sustained_rate]
    if not tested:
        return None
    variant = tested[0]
    planned_rate = trials[variant].sustained_rate or 0.0
    capacities = {name: capacity.rate for name, capacity in judged.capacity.items()}
    tested_capacity = capacities.get(variant)
    servers = {}
    for name, its_trials in trials.items():
        capacity = capacities.get(name)
        if its_trials.sustained_rate:
            servers[name] = math.ceil(rate / its_trials.sustained_rate)
        elif capacity and tested_capacity and not its_trials.sustained:
            servers[name] = math.ceil(rate / planned_rate * tested_capacity / capacity)
    return Sizing(variant, planned_rate, servers)
