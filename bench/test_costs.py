"""What encryption costs, as tests: `pytest --benchmark`.

They check that the measurement is valid, never how fast a machine is. A row passes where the
command line ends with exit code 0: the answer of a busy machine is rough, and no fault of the code.
"""

from __future__ import annotations

import html

import pytest

from ztransport_bench.analysis import coverage, record
from ztransport_bench.pytest_plugin import Cost, Measurement
from ztransport_bench.report import verdict

pytestmark = pytest.mark.ztransport_benchmark


def test_cost(ztransport_cost: Cost) -> None:
    """A variant was measured, and enough of its blocks are valid."""
    assert "closed" in ztransport_cost.costs
    for load, costs in ztransport_cost.costs.items():
        assert coverage.answers(costs), f"{load} loop: {coverage.counted(costs)}: {costs.invalid}"
        assert costs.cpu_us is not None


def test_the_record_is_complete(ztransport_measurement: Measurement) -> None:
    """What is on disk is whole."""
    found = record.open_run(ztransport_measurement.run.path)
    assert found.manifest["complete"]
    assert found.cut is None


def test_the_page_has_the_answer(ztransport_measurement: Measurement) -> None:
    """The page has the sentences that the terminal shows."""
    assert ztransport_measurement.fault is None
    said = verdict.sentence(ztransport_measurement.summary)
    assert said in html.unescape(ztransport_measurement.page.read_text(encoding="utf-8"))
