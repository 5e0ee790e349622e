"""Gives a window to both sides of a run with `--before`."""

from __future__ import annotations

from dataclasses import replace

from ztransport_bench.testbed.load_generator import Asked
from ztransport_bench.testbed.session import Outcome, Session


def aim_at_side(spec: Asked, *, is_before: bool) -> Asked:
    """Aim a window at the servers of the earlier or the new code."""
    return replace(spec, variant=replace(spec.variant, is_before=is_before))


def measure_sides(session: Session, spec: Asked, *, earlier_first: bool = False) -> list[Outcome]:
    """Return a window's outcome, and with `--before` then that of the earlier code."""
    if not spec.work.before:
        return [session.measure(spec)]
    first = session.measure(aim_at_side(spec, is_before=earlier_first))
    same_messages = replace(spec, repeats_bodies=True)
    second = session.measure(aim_at_side(same_messages, is_before=not earlier_first))
    return [second, first] if earlier_first else [first, second]
