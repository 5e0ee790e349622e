"""The comparison with one request for each wake-up: its load, its servers and its tables."""

import re
import shutil
from pathlib import Path

import pytest

from comparisons.contenders import plan, published, rounds, waiting, waking
from comparisons.contenders.__main__ import ENVIRONMENT
from comparisons.contenders.processes import Cell, open_stage
from comparisons.contenders.protocol import WAKE, WAKE_ASYNC, WAKE_TIMER, WAKING, Config, Sample
from publish import update_docs
from tests.support.tree import ROOT
from ztransport_bench import record

MICROS = {
    WAKE: {"zt-trio": 20, "zt-uvloop": 10, "picows": 30, "aiofastnet": 16},
    WAKE_ASYNC: {"zt-trio": 40, "zt-uvloop": 20, "aiofastnet": 28, "trio-tasks": 80},
    WAKE_TIMER: {"zt-trio": 60, "zt-uvloop": 30, "aiofastnet": 36, "trio-tasks": 90},
}
SAMPLES = {
    Cell(name, work): [Sample(1000, 0, 1.0, client_cpu_s=0.5, server_cpu_s=micros / 1000)]
    for work, servers in MICROS.items()
    for name, micros in servers.items()
}


@pytest.mark.slow
async def test_requests_use_64_connections_in_turn_with_a_pause_after_each():
    used = []

    async def connect():
        async def call(_payload):
            used.append(call)

        return call

    sample = await waking.measure(Config(work=WAKE, seconds=0.1), connect)
    assert len(set(used[:64])) == 64
    assert used[64:] == used[:-64]
    assert 0 < sample.count <= sample.seconds / 0.0004


@pytest.mark.slow
@pytest.mark.parametrize("contender", [*MICROS[WAKE_TIMER], "aiofastnet-rpc", *plan.HTTP])
def test_the_sleeping_handler_of_each_server_delays_its_reply(contender):
    if plan.version_of(contender, ROOT / ENVIRONMENT) is None:
        pytest.skip("`make compare NAME=contenders` installs it")
    cell = Cell(contender, WAKE_TIMER)
    with open_stage(others=ROOT / ENVIRONMENT) as stage, stage.opened([cell], 1) as measure:
        assert measure(cell, 0.2).p50_us >= waiting.TIMER_S * 1e6


def test_the_tables_show_server_cpu_time_and_each_loop_against_its_rivals():
    text = re.sub(r" \[.*?\]| (?= )", "", published.wakeups(SAMPLES))
    times, _, ratios = (part.splitlines()[2:] for part in text.split("\n\n"))
    assert times == [
        "| **ztransport** on Trio | 20 | 40 | 60 |",
        "| **ztransport** on uvloop | 10 | 20 | 30 |",
        "| picows | 30 | – | – |",
        "| aiofastnet, bare | 16 | 28 | 36 |",
        "| Trio's streams | – | 80 | 90 |",
    ]
    assert ratios == [
        "| `async def` that never waits | 2.0 | 1.4 |",
        "| `async def` that sleeps for 1 ms | 1.5 | 1.2 |",
    ]


def write_record(folder, samples, *, is_whole):
    """Write a record of `samples`; if `is_whole`, with the published run's other workloads."""
    found = record.read(next((ROOT / "bench/records").glob("contenders-[0-9]*.json")))
    others = [cell for cell in found["cells"] if is_whole and cell["work"] not in WAKING]
    record.write(path := folder / "new.json", found | {"cells": others + rounds.stored(samples)})
    return path


def test_a_record_of_only_this_load_replaces_only_its_section(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (page := update_docs.COMPARISONS).parent.mkdir(parents=True)
    shutil.copy(ROOT / page, page)
    update_docs.main([str(write_record(Path(), SAMPLES, is_whole=False))])
    section = re.compile("<!-- wakeups: .*<!-- end of wakeups -->", re.DOTALL)
    before, after = (one.read_text(encoding="utf-8") for one in (ROOT / page, page))
    assert published.wakeups(SAMPLES) in section.search(after)[0]
    assert section.split(after) == section.split(before)
    assert list(page.parent.iterdir()) == [page]


@pytest.mark.slow
def test_a_whole_record_has_the_section_only_if_it_measured_this_load(tmp_path):
    old = update_docs.sections(write_record(tmp_path, {}, is_whole=True))
    *same, (_, added) = update_docs.sections(write_record(tmp_path, SAMPLES, is_whole=True))
    assert [text.partition(":")[0] for _, text in same] == [
        text.partition(":")[0] for _, text in old
    ]
    assert published.wakeups(SAMPLES) in added


def test_a_record_of_only_brokers_gives_only_their_section_with_its_origin(tmp_path):
    ours, theirs = (SAMPLES[Cell(name, "wake")] for name in ("zt-trio", "picows"))
    found = {Cell("zt-trio", "pubsub-spaced"): ours, Cell("nats", "pubsub-spaced"): theirs}
    ((_, text),) = update_docs.sections(write_record(tmp_path, found, is_whole=False))
    assert re.search(r"confirmed messages 1 ms apart +\| NATS JetStream +\| +1\.5", text)
    assert "Measured at commit" in text


def test_a_record_that_lacks_a_rival_is_not_published(tmp_path):
    samples = {cell: found for cell, found in SAMPLES.items() if cell.contender != "picows"}
    with pytest.raises(SystemExit, match=r"lacks .*picows"):
        update_docs.sections(write_record(tmp_path, samples, is_whole=False))
