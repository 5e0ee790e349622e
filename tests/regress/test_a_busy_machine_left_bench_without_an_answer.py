"""`make bench` beside a compile job ended after minutes with "nothing can be compared".

Nearly every window was invalid, because other programs took a part of the cores, and no window
that was invalid was used.
"""

from __future__ import annotations

import json
from pathlib import Path

import numpy as np
import pytest

from tests.bench_runs import write_run
from tests.test_bench_report import ztransport
from ztransport_bench import load, report
from ztransport_bench.analysis.record import WINDOWS
from ztransport_bench.report import page, verdict

REASONS = [
    "load: other programs took 45 % of the cores, more than 10 %",
    "steal: the host took 30 % of the cores, more than 5.0 %",
    "generator-bound: send delay p99 9.1 ms > 2 ms",
    "overload: 97 % of what was sent was completed",
]


def disturbed(path: Path) -> Path:
    """A run in which the machine was busy all the time."""
    write_run(path, blocks=6, samples=200)
    windows = [json.loads(line) for line in (path / WINDOWS).read_text().splitlines()]
    for number, one in enumerate(windows):
        one |= {"valid": False, "reasons": [REASONS[number % len(REASONS)]]}
    (path / WINDOWS).write_text("".join(f"{json.dumps(one)}\n" for one in windows))
    return path


@pytest.mark.slow
def test_a_busy_machine_gives_a_rough_answer_everywhere(tmp_path: Path) -> None:
    path = disturbed(tmp_path / "run")
    assert ztransport(path).returncode == 0
    runs = load(path)
    summary = runs.summary()
    said = verdict.sentence(summary)
    assert "% higher for small messages at part load" in said
    assert said.endswith("(rough: the machine was busy).")
    *_, ways = report.key_grids(summary)
    assert "rough: the machine was busy" in ways.headers[0]
    assert said in page.render(runs.run, summary)
    assert np.median(runs.where(variant="tls", counts=True)["cpu_us"]) == pytest.approx(
        4.6, rel=0.2
    )
