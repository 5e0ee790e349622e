"""Tells processors of one name apart.

A cloud gives many generations one name, such as "AMD EPYC". An ARM processor has only the name of
its core, such as "Neoverse N1", which several makers build into different chips.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterator

    from ztransport_bench.record.directory import Record


def differ(first: Record, second: Record) -> bool:
    """Whether two environments disagree on a fact of their processors that both have recorded."""
    first_facts = _facts(first)
    second_facts = _facts(second)
    shared_names = first_facts.keys() & second_facts.keys()
    return any(first_facts[name] != second_facts[name] for name in shared_names)


def hides_interrupt_time(environment: Record) -> bool:
    """Whether an environment's kernel is known to leave interrupts out of CPU time."""
    return bool(environment.get("machine", {}).get("hides_interrupt_time"))


def clocks_differ(first: Record, second: Record) -> bool:
    """Whether only one environment's CPU time leaves out interrupts.

    A record that lacks the fact is taken to agree with the other if both name the same kernel.
    """
    environments = first, second
    are_known = all("hides_interrupt_time" in each.get("machine", {}) for each in environments)
    if not are_known and first.get("kernel") == second.get("kernel"):
        return False
    return hides_interrupt_time(first) != hides_interrupt_time(second)


def _facts(environment: Record) -> Record:
    """Collect the recorded facts that identify an environment's processor."""
    machine = environment.get("machine", {})
    facts = {name: environment.get(name) for name in ("architecture", "cpu_model", "cpu_flags")}
    facts["model_number"] = machine.get("model_number")
    # Only ARM chips, whose records have the timer's frequency, are told apart by their vendor.
    if machine.get("arm_timer_mhz"):
        facts["arm_timer_mhz"] = machine["arm_timer_mhz"]
        facts["vendor"] = machine.get("vendor")
    caches = machine.get("caches") or {}
    # A virtual machine's share of the L3 cache varies.
    facts |= {name: size for name, size in caches.items() if not name.startswith("L3")}
    return {name: fact for name, fact in facts.items() if fact is not None}


def generation_facts(environment: Record) -> Iterator[str]:
    """Yield what a label needs to tell generations of the same name apart."""
    facts = _facts(environment)
    if "model_number" in facts:
        yield f"model {facts['model_number']}"
    if size := re.fullmatch(r"([0-9]{1,9})K", str(facts.get("L2 Unified"))):
        yield f"{int(size[1]) / 1024:g}MiB L2"
    if "vaes" in facts.get("cpu_flags", ()):
        yield "VAES"


def arm_chip(environment: Record) -> Iterator[str]:
    """Yield what a label needs to tell ARM chips with the same core apart."""
    facts = _facts(environment)
    if "vendor" in facts:
        yield str(facts["vendor"])
    timer_mhz = facts.get("arm_timer_mhz")
    if isinstance(timer_mhz, int | float):
        yield f"{timer_mhz:g}MHz timer"
