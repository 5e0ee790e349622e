"""The comparison with a real Zeebe: its plan, its tables, and the page that shows its record."""

from __future__ import annotations

import re
from dataclasses import asdict
from pathlib import Path
from typing import Any

import pytest

from comparisons.contenders.protocol import CALLS, CONNECT, EVERY_WORK, Sample
from comparisons.zeebe import plan, table
from ztransport_bench import record

ROOT = Path(__file__).parents[3]
PAGE = ROOT / "docs" / "benchmarks" / "comparisons.md"


def test_the_plan_measures_every_workload_on_zeebe_and_on_each_ztransport_setup() -> None:
    cells = plan.cells()
    assert len(cells) == len(set(cells))
    for work in plan.WORKS:
        assert work in EVERY_WORK
        assert {cell.contender for cell in cells if cell.work == work} == set(plan.TITLES)
    assert not any(cell.work == CONNECT and cell.security == plan.PLAIN for cell in cells)


def sample(count: int, p99_us: float) -> dict[str, Any]:
    return asdict(Sample(count, 0, 2.0, p50_us=p99_us / 2, p99_us=p99_us))


def made_up(ours: list[tuple[int, float]], theirs: list[tuple[int, float]]) -> record.Record:
    found = {plan.REAL: theirs, "zt1-trio": ours}
    cells = [
        {
            "contender": contender,
            "work": CALLS,
            "security": plan.TLS,
            "samples": [sample(*one) for one in samples],
        }
        for contender, samples in found.items()
    ]
    facts = {"rounds": 3, "seconds": 2.0, "zeebe": "8.5.8", "java": "Java", "warmed_s": 24.0}
    facts |= {"finished_at": "2026-01-01T", "command": "here", "negotiated": "TLS"}
    return {**facts, "cells": cells}


def test_ratios_to_zeebe_are_computed_from_measurements_of_the_same_round() -> None:
    samples = made_up(
        [(400, 10.0), (900, 20.0), (100, 30.0)], [(200, 20.0), (300, 40.0), (100, 90.0)]
    )
    shown = re.sub(" +", " ", table.tables(samples))
    assert "| 128 B × 64 | 100 (20 / 40) | – | 200 (10 / 20) | – | – |" in shown
    assert "| 128 B × 64 | – | 2.00, 0.50 | – | – |" in shown


@pytest.mark.parametrize(
    ("ours", "expected"), [((400, 10.0), 0), ((100, 10.0), 1), ((400, 30.0), 1)]
)
def test_being_ahead_of_zeebe_requires_both_a_higher_rate_and_a_lower_p99(
    ours: tuple[int, float], expected: int
) -> None:
    assert len(table.behind(made_up([ours], [(200, 20.0)]))) == expected


@pytest.mark.parametrize("side", [0, 1], ids=["Zeebe", "ztransport"])
def test_a_result_does_not_count_as_beating_zeebe_if_either_side_lacks_a_p99_in_one_round(
    side: int,
) -> None:
    found = made_up([(400, 10.0)] * 3, [(200, 20.0)] * 3)
    assert table.behind(found) == []
    found["cells"][side]["samples"][0]["p99_us"] = None
    assert table.behind(found) == ["128 B × 64, ZT/1, Trio: 2.00 × calls, – × p99"]


def test_replacing_a_pages_tables_keeps_the_surrounding_text() -> None:
    text = "before\n<!-- bench/zeebe begin -->\nold\n<!-- bench/zeebe end -->\nafter\n"
    assert table.page(text, "new") == text.replace("old", "new")
    with pytest.raises(ValueError, match="begin"):
        table.page("no place", "new")


def test_the_comparisons_page_shows_the_committed_record() -> None:
    (kept,) = (ROOT / "bench" / "records").glob("zeebe-[0-9]*.json")
    text = PAGE.read_text(encoding="utf-8")
    assert table.page(text, table.overview(record.read(kept))) == text
