"""Replicas as processes, over mutual TLS. tests/stress/sharing has many more events."""

import pytest

from tests.support.sharing import scenes
from tests.support.sharing.ledger import Ledger

SEED = 0


@pytest.mark.slow
def test_deploys_and_kills_of_servers_lose_repeat_and_reorder_nothing(tmp_path):
    found = scenes.play(tmp_path, scenes.events, {"deploys": 4, "kills of servers": 2}, SEED)
    assert found["handovers"]
    assert not any(found[fault] for fault in scenes.FAULTS), f"seed {SEED}: {found}"


def test_the_ledger_counts_each_kind_of_fault(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "confirmed").write_text("0 0\n0 1\n0 2\n0 3\n")
    rows = ["0 1 7 plain 0 1 2", "0 0 7 plain 0 2 4", "0 2 8 plain 0 3 5", "0 2 8 plain 0 6 7"]
    (tmp_path / "processed").write_text("\n".join(rows) + "\n")
    found = Ledger().tally()
    assert [found[fault] for fault in ("lost", "repeated", "reordered", "overlapping")] == [1] * 4
