"""The broker on disk beside JetStream on files: their stores, what they need, and the table."""

import json
import re
import tempfile

import pytest

from comparisons.contenders import plan, published
from comparisons.contenders.__main__ import ENVIRONMENT, main
from comparisons.contenders.processes import Cell, open_stage
from comparisons.contenders.protocol import (
    DISK,
    DISK_LONE,
    ON_DISK,
    SYNCED,
    SYNCED_LONE,
    Sample,
)
from tests.support.tree import ROOT


@pytest.mark.slow
@pytest.mark.parametrize(
    ("contender", "work", "intervals"),
    [("zt-trio", DISK_LONE, []), ("nats", DISK_LONE, [None]), ("nats", SYNCED_LONE, ["always"])],
)
def test_each_broker_keeps_its_messages_in_files(contender, work, intervals):
    if (version := plan.version_of(contender, ROOT / ENVIRONMENT)) is None:
        pytest.skip("`make compare NAME=contenders` installs it")
    if obstacle := plan.obstacle(work, {contender: version}):
        pytest.skip(obstacle)
    cell = Cell(contender, work)
    with open_stage(others=ROOT / ENVIRONMENT) as stage:
        with stage.opened([cell], 1) as measure:
            count = measure(cell, 0.1).count
        stored = sum(path.stat().st_size for path in stage.folder.glob("*/**/*") if path.is_file())
        servers = [json.loads(path.read_text()) for path in stage.folder.glob("nats-*.conf")]
    assert stored >= count * 128 > 0
    assert [server["jetstream"].get("sync_interval") for server in servers] == intervals


@pytest.mark.parametrize(("server", "can_sync"), [("2.9.25", False), ("2.10.0", True)])
def test_only_a_sync_for_each_message_needs_a_recent_nats_server(server, can_sync, monkeypatch):
    monkeypatch.setattr(plan, "_file_system", lambda _: "xfs")
    versions = {"nats": f"nats-py 2.17.0 with nats-server {server}"}
    left_out = [work for work in plan.DEFAULT_WORKS if plan.obstacle(work, versions)]
    assert left_out == ([] if can_sync else [SYNCED, SYNCED_LONE])


def test_a_folder_in_memory_is_not_measured_as_a_disk(monkeypatch, capsys):
    monkeypatch.setattr(tempfile, "tempdir", "/dev/shm")
    assert main(["--only", "zt-trio", "--works", DISK]) == 2
    assert "needs a disk, but /dev/shm is in memory: set TMPDIR" in capsys.readouterr().err


def test_the_table_compares_the_broker_with_both_settings_of_jetstream():
    cells = plan.cells(plan.CONTENDERS, ON_DISK)
    found = {cell: [Sample(1000, 0, 1.0, server_cpu_s=0.02)] for cell in cells}
    found[Cell("nats", SYNCED)] = [Sample(250, 0, 1.0, server_cpu_s=0.04)]
    found[Cell("nats", DISK_LONE)] = [Sample(4000, 0, 1.0, server_cpu_s=0.04)]
    assert re.sub(r" \[.*?\]| (?= )", "", published.disk(found)).splitlines()[-4:] == [
        "| in bursts | by default | 20 | 20 | 1.0 | 1.0 |",
        "| in bursts | with a sync for each message | 20 | 160 | 8.0 | 4.0 |",
        "| one at a time | by default | 20 | 10 | 0.50 | 0.25 |",
        "| one at a time | with a sync for each message | 20 | 20 | 1.0 | 1.0 |",
    ]
