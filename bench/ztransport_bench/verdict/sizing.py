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
    """Size a rate by a decision on the run's own question; None without a measured capacity.

    A rate that the user chose, and that a server merely carried, says nothing about its limit. A
    variant without a sustained load of its own gets the same share of its capacity as the
    recommended one.
    """
    trials = judged.evidence.trials
    capacities = _measured_capacities(judged)
    tested = [name for name in judged.recommended if name in capacities]
    tested = [name for name in tested if trials[name].sustained_rate]
    if not tested:
        return None
    variant = tested[0]
    planned_rate = trials[variant].sustained_rate or 0.0
    servers = {}
    for name, capacity in capacities.items():
        if sustained_rate := trials[name].sustained_rate:
            servers[name] = math.ceil(rate / sustained_rate)
        elif not trials[name].sustained:
            servers[name] = math.ceil(rate / planned_rate * capacities[variant] / capacity)
    return Sizing(variant, planned_rate, servers)


def _measured_capacities(judged: Judged) -> dict[str, float]:
    """Return the capacity of each variant whose limit the run has searched for, or has exceeded."""
    capacities = {}
    for name, capacity in judged.capacity.items():
        trials = judged.evidence.trials[name]
        if capacity.rate and (trials.steps or trials.failed):
            capacities[name] = capacity.rate
    return capacities
