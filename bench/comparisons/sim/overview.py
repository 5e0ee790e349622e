"""The documentation's short table of a simulation record."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from comparisons.sim import plan, table
from ztransport_bench import record
from ztransport_bench.report.format import markdown

EXPERIMENTS = ("dissemination", "detection", "suspicions", "wave", "partition", "idle")
LARGEST = plan.SIZES[-1]


def overview(found: record.Record) -> str:
    """Format the main results as Markdown, followed by the targets that their experiments missed.

    Raises KeyError if the record lacks a result.
    """
    cells = [cell for cell in found["cells"] if cell["experiment"] in EXPERIMENTS]
    shown = {**found, "cells": cells}
    rows = [*_dissemination(shown), *_faults(shown)]
    missed = [
        f"**Check failed:** {row.experiment} at {row.at} was {row.found}, but must be {row.bar}."
        for row in table.rows(shown)
        if row.holds is False
    ]
    return "\n\n".join([markdown.table(("scenario", "result"), rows), *missed])


def _results(simulation: record.Record, experiment: str, **wanted: object) -> dict[str, Any]:
    if not (cells := table.select(simulation, experiment, **wanted)):
        raise KeyError(experiment)
    return dict(cells[0]["results"])


def _dissemination(simulation: record.Record) -> Iterator[tuple[str, str]]:
    def median(arm: str, figure: str, loss: int = 0) -> float:
        results = _results(simulation, "dissemination", arm=arm, nodes=LARGEST, loss_percent=loss)
        return float(results[figure]["p50"])

    losses = " / ".join(map(str, plan.LOSSES))
    yield (
        f"Gossip intervals until a rumour reaches all, median, at {losses} % loss",
        " / ".join(f"{median('default', 'rounds_to_all', loss):.1f}" for loss in plan.LOSSES),
    )
    yield (
        "The same with only the classic periodic rounds",
        " / ".join(f"{median('reference', 'rounds_to_all', loss):.0f}" for loss in plan.LOSSES),
    )
    yield (
        "Share that a single round of gossip, as in Zeebe, reaches without loss",
        f"{100 * median('one-shot', 'share_reached'):.0f} %",
    )


def _faults(simulation: record.Record) -> Iterator[tuple[str, str]]:
    small, large = (
        _results(simulation, "detection", nodes=nodes)["seconds_to_each"]["p50"]
        for nodes in (plan.SIZES[0], LARGEST)
    )
    yield (
        f"`kill -9` until declared failed, median, among {plan.SIZES[0]} / {LARGEST:,}",
        f"{small:.1f} / {large:.1f} s",
    )
    false_deaths = _results(simulation, "suspicions", nodes=LARGEST, loss_percent=1)["false_deaths"]
    yield "False failures in an hour at 1 % loss", str(false_deaths)
    yield (
        "100 joins at once at 1 % loss, slowest of 100 runs",
        _slowest(_results(simulation, "wave"), "seconds_to_all_see_all"),
    )
    nodes, (runs, seconds) = min(plan.PARTITIONS.items())
    basis = f"slowest of {runs} runs"
    yield (
        f"Two halves of {nodes:,} agree again after a partition of {seconds} s, {basis}",
        _slowest(_results(simulation, "partition", nodes=nodes), "seconds_to_agree"),
    )
    rate = _results(simulation, "idle", nodes=LARGEST)["bytes_per_member_second"]
    yield "Idle UDP payload of a member, at most", f"{rate['max']:.0f} B/s"


def _slowest(results: dict[str, Any], figure: str) -> str:
    times = results[figure]
    return f"{times['max']:.1f} s" if times["count"] else "never"
