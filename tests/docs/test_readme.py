"""What README.md, docs/COSTS.md and docs/GOSSIP.md show is what the code and the records say."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

from ztransport_bench.report import headline

ROOT = Path(__file__).parents[2]
README, COSTS, GOSSIP = (ROOT / name for name in ("README.md", "docs/COSTS.md", "docs/GOSSIP.md"))


def test_the_example_of_a_membership_runs() -> None:
    found = re.search(r"```python\n(.*?)```", GOSSIP.read_text(encoding="utf-8"), re.DOTALL)
    assert found is not None
    ran = subprocess.run(
        [sys.executable, "-c", found[1]], capture_output=True, text=True, timeout=60, check=False
    )
    said = ran.stdout.splitlines()
    assert said == ["[('a', {'role': b'broker'}), ('b', {})]", "joined b", "left b"], ran.stderr


@pytest.mark.slow
def test_the_costs_are_what_their_record_says() -> None:
    readme, page = (one.read_text(encoding="utf-8") for one in (README, COSTS))
    record = headline.named_record(readme, "costs")
    summary = headline.summary_of(ROOT / record)
    assert headline.costs(record, summary) in readme
    assert headline.section(record, summary) in page


def test_the_speeds_are_what_their_record_says(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(ROOT)
    readme = README.read_text(encoding="utf-8")
    assert headline.speeds(headline.named_record(readme, "speeds")) in readme
