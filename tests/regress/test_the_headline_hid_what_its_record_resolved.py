"""The headline called TLS and plaintext equal, and its record had resolved 9 % at full load.

It looked at the closed loop only where there was no open one, and at one workload alone.
"""

from __future__ import annotations

import re

import pytest

from tests.test_bench_report import in_workloads
from ztransport_bench import report
from ztransport_bench.report import verdict

PLAIN, SAME = 4.0, 4.001


@pytest.mark.parametrize(
    "resolved",
    [("request-128-x64", "closed"), ("publish-64k-to-1", "open"), ("connect-128", "closed")],
)
def test_the_headline_says_what_any_workload_resolves(resolved: tuple[str, str]) -> None:
    summary = in_workloads({("request-128-x64", "open"): SAME, resolved: 1.1 * PLAIN})
    assert "10 % higher" in verdict.sentence(summary)


def test_the_noise_stands_beside_what_it_hides() -> None:
    summary = in_workloads({("request-128-x64", "open"): SAME})
    assert re.search(r"^\| noise .* ± 0\.2 % ", report.tables(summary), re.MULTILINE)
