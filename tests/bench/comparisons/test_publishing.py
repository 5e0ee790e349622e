"""A default run of the contenders fills every table of the manual."""

from pathlib import Path

import pytest

from comparisons.contenders import plan, rounds
from comparisons.contenders.protocol import ALWAYS_SYNCED, ON_DISK, Sample
from publish import update_docs
from tests.support.tree import ROOT
from ztransport_bench import record


def write_default_run(path, left_out=()):
    works = [work for work in plan.DEFAULT_WORKS if work not in left_out]
    found = {
        cell: [Sample(100, 0, 1.0, client_cpu_s=0.5, server_cpu_s=0.5)]
        for cell in plan.cells([*plan.OURS, *plan.PEERS, *plan.BASELINES], works)
        if plan.is_usual(cell) and cell.security in plan.usual_security(cell.work)
    }
    stored = record.read(next((ROOT / "bench/records").glob("contenders-[0-9]*.json")))
    record.write(path, stored | {"cells": rounds.stored(found)})


@pytest.mark.slow
def test_a_new_record_replaces_every_table_of_the_published_one(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    update_docs.COMPARISONS.parent.mkdir(parents=True)
    for page in (update_docs.README, update_docs.COMPARISONS):
        page.write_bytes((ROOT / page).read_bytes())
    write_default_run(Path("new.json"))
    update_docs.main(["new.json"])
    text = update_docs.COMPARISONS.read_text(encoding="utf-8")
    assert "<!-- disk: new.json -->\n| " in text
    assert "bench/records/contenders-" not in text


@pytest.mark.parametrize("left_out", [ALWAYS_SYNCED, ON_DISK], ids=["old NATS", "no disk"])
def test_a_run_that_left_out_workloads_on_disk_is_not_published(left_out, tmp_path):
    write_default_run(path := tmp_path / "new.json", left_out)
    with pytest.raises(SystemExit, match=f"lacks .*{left_out[0]}"):
        update_docs.sections(path)
