"""Tells processors of one name apart.

A cloud gives many generations one name, such as "AMD EPYC". An ARM processor has only the name of
its core, such as "Neoverse N1", which several makers build into different chips.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterator

    from ztransport_bench.analysis.record import Record


def differ(first: Record, second: Record) -> bool:
    """Whether two environments disagree on a fact of their processors that both have recorded."""
    ours, theirs = _facts(first), _facts(second)
    return any(ours[name] != theirs[name] for name in ours.keys() & theirs.keys())


def _facts(environment: Record) -> Record:
    machine = environment.get("machine", {})
    facts = {name: environment.get(name) for name in ("architecture", "cpu_model", "cpu_flags")}
    facts["model_number"] = machine.get("model_number")
    # Records without the timer have a vendor too, but were never told apart by it.
    if machine.get("arm_timer_mhz"):
        facts |= {name: machine.get(name) for name in ("arm_timer_mhz", "vendor")}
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
    if isinstance(timer := facts.get("arm_timer_mhz"), int | float):
        yield f"{timer:g}MHz timer"
