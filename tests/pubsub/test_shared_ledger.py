"""The ledger of tests/stress/sharing finds what it should."""

from tests.support.sharing.ledger import Ledger


def test_the_ledger_counts_each_kind_of_fault(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "confirmed").write_text("0 0\n0 1\n0 2\n0 3\n")
    rows = ["0 1 7 plain 0 1 2", "0 0 7 plain 0 2 4", "0 2 8 plain 0 3 5", "0 2 8 plain 0 6 7"]
    (tmp_path / "processed").write_text("\n".join(rows) + "\n")
    found = Ledger().tally()
    assert [found[fault] for fault in ("lost", "repeated", "reordered", "overlapping")] == [1] * 4
