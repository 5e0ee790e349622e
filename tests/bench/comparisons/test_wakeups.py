"""The comparison with one request for each wake-up: its load, its servers and its tables."""

import re

import pytest

from comparisons.contenders import plan, published, waiting, waking
from comparisons.contenders.__main__ import ENVIRONMENT
from comparisons.contenders.processes import Cell, open_stage
from comparisons.contenders.protocol import WAKE, WAKE_ASYNC, WAKE_TIMER, Config, Sample
from publish import update_docs
from tests.support.tree import ROOT
from ztransport_bench import record

OTHERS = {"aiofastnet-rpc": 60, "uvicorn": 70, "aiohttp": 95}
MICROS = {
    WAKE: {"zt-trio": 20, "zt-uvloop": 10, "picows": 30, "aiofastnet": 16},
    WAKE_ASYNC: {"zt-trio": 40, "zt-uvloop": 20, "aiofastnet": 28, "trio-tasks": 80} | OTHERS,
    WAKE_TIMER: {"zt-trio": 60, "zt-uvloop": 30, "aiofastnet": 36, "trio-tasks": 90} | OTHERS,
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
@pytest.mark.parametrize("contender", MICROS[WAKE_TIMER])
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
        "| aiofastnet, equal work | – | 60 | 60 |",
        "| uvicorn | – | 70 | 70 |",
        "| aiohttp | – | 95 | 95 |",
        "| Trio's streams | – | 80 | 90 |",
    ]
    assert ratios == [
        "| `async def` that never waits | 2.0 | 1.4 | 3.0 |",
        "| `async def` that sleeps for 1 ms | 1.5 | 1.2 | 2.0 |",
    ]


def test_a_record_that_lacks_a_rival_is_not_published(tmp_path):
    found = record.read(next((ROOT / "bench/records").glob("contenders-[0-9]*.json")))
    cells = [
        cell for cell in found["cells"] if (cell["contender"], cell["work"]) != ("picows", WAKE)
    ]
    record.write(path := tmp_path / "new.json", found | {"cells": cells})
    with pytest.raises(SystemExit, match=r"lacks .*picows"):
        update_docs.sections(path)
