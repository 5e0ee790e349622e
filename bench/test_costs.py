"""The benchmark as tests, which `pytest --benchmark` runs.

They check that the measurement is valid, never how fast the machine is. They pass whenever
`ztransport bench run` would exit with 0: a busy machine makes the result rough, but fails no test.
"""

from __future__ import annotations

import html

import pytest

from ztransport_bench import record
from ztransport_bench.pytest_plugin import Cost, Measurement
from ztransport_bench.report import answer
from ztransport_bench.stats import coverage

pytestmark = pytest.mark.ztransport_benchmark


def test_cost(ztransport_cost: Cost) -> None:
    """A variant was measured, and enough of its blocks are valid."""
    assert "closed" in ztransport_cost.costs
    for load, costs in ztransport_cost.costs.items():
        assert coverage.answers(costs), f"{load} loop: {coverage.counted(costs)}: {costs.invalid}"
        assert costs.cpu_us is not None


def test_the_record_is_complete(ztransport_measurement: Measurement) -> None:
    """The run finished, and every line of its record can be read."""
    found = record.open_run(ztransport_measurement.result.run.path)
    assert found.manifest["complete"]
    assert found.cut is None


def test_the_html_page_contains_the_summary_sentences(ztransport_measurement: Measurement) -> None:
    """The HTML page has the recommendation that the terminal shows."""
    assert ztransport_measurement.fault is None
    recommendation = answer.of(ztransport_measurement.result).recommendation
    page = html.unescape(ztransport_measurement.page.read_text(encoding="utf-8"))
    assert all(sentence in page for sentence in recommendation.split(". "))
