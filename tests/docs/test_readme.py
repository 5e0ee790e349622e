"""The figures in README.md and docs/benchmarks match their records."""

from __future__ import annotations

from pathlib import Path

import pytest

from ztransport_bench.report import headline

ROOT = Path(__file__).parents[2]
README, RESULTS = ROOT / "README.md", ROOT / "docs/benchmarks/results.md"


@pytest.mark.slow
def test_the_costs_are_what_their_record_says() -> None:
    readme, page = (one.read_text(encoding="utf-8") for one in (README, RESULTS))
    record = headline.named_record(readme, "costs")
    summary = headline.summary_of(ROOT / record)
    assert headline.costs(record, summary) in readme
    assert headline.section(record, summary) in page


def test_the_speeds_are_what_their_record_says(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(ROOT)
    readme = README.read_text(encoding="utf-8")
    record = headline.named_record(readme, "speeds")
    assert headline.speeds(record) in readme
    assert headline.ratios(record) in headline.COMPARISONS.read_text(encoding="utf-8")
