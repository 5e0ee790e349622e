"""The membership simulation's reference model, plan and table."""

from __future__ import annotations

import math
from typing import Any

import pytest

from comparisons.sim import plan, table
from comparisons.sim.__main__ import main
from comparisons.sim.overview import overview
from comparisons.sim.reference import reference
from tests.support.tree import ROOT
from ztransport_bench import record
from ztransport_bench.record import file


def test_the_ideal_gossip_model_reaches_all_members_in_the_known_number_of_ticks() -> None:
    ideal = reference(100, 0.0, runs=200, seed=5)
    assert (ideal.half, ideal.all) == (4.0, 6.0)
    assert ideal.curve[0] == 0.01
    assert reference(1_000, 0.3, runs=50, seed=5).all in (9.0, 10.0)
    assert math.isnan(reference(100, 1.0, runs=2, seed=5).all)


def cell(experiment: str, results: dict[str, Any], **options: float | str) -> dict[str, Any]:
    base = {"nodes": 50, "loss_percent": 1.0, "starved_percent": 1.0, "arm": "default", "runs": 50}
    return {"experiment": experiment, **base, **options, "results": results}


def test_false_death_counts_from_batches_of_the_same_cpu_starvation_experiment_are_summed() -> None:
    cells = [cell("starved", {"runs_with_a_false_death": bad}) for bad in (1, 0, 2, 0)]
    cells.append(cell("starved", {"runs_with_a_false_death": 5}, nodes=200))
    found = {"cells": cells}
    assert table.grid(found, "default") == {(50, 1.0, 1.0): (3, 200), (200, 1.0, 1.0): (5, 50)}
    assert table.grid(found, "plain") == {}


def test_the_simulation_plan_has_the_required_cpu_starvation_runs_and_no_duplicate() -> None:
    calls = [tuple(call) for call in plan.cells()]
    assert len(set(calls)) == len(calls)
    sizes = {f"--nodes={nodes}" for nodes in table.STARVED_SIZES}
    starved = [
        call
        for call in calls
        if call[0] == "starved" and "--arm=default" in call and sizes & set(call)
    ]
    runs = [
        int(part.removeprefix("--runs=")) for call in starved for part in call if "runs" in part
    ]
    assert sum(runs) == table.STARVED_RUNS


def test_the_table_marks_a_result_that_misses_its_target_with_no() -> None:
    rate = {"p50": 96.0, "max": 151.0}
    found = {
        "cells": [cell("idle", {"bytes_per_member_second": rate})],
        "traces": {"release": "a", "debug": "a"},
        "missing": ["a call"],
    }
    text = table.table(found)
    line = next(line for line in text.splitlines() if line.startswith("| idle"))
    shown = [part.strip() for part in line.split("|")[3:6]]
    assert shown == ["≤ 150 B/s", "p50 96, max 151 B/s", "NO"]
    assert text.endswith("missing: a call")


def test_cpu_starvation_results_of_larger_clusters_get_their_own_rows_outside_the_total() -> None:
    runs = {"runs_with_a_false_death": 0}
    cells = [cell("starved", runs, runs=1_800, nodes=nodes) for nodes in table.STARVED_SIZES]
    cells.append(cell("starved", {"runs_with_a_false_death": 2}, runs=5, nodes=1_000))
    found = {"cells": cells, "traces": {"release": "a", "debug": "a"}, "missing": []}
    lines = [line for line in table.table(found).splitlines() if "starved grid" in line]
    verdicts = [line.split("|")[5].strip() for line in lines]
    assert verdicts == ["yes", "NO"]
    assert "2 of 5 runs" in lines[1]


def test_the_table_marks_an_unhealed_partition_and_excess_memory_as_missed_targets() -> None:
    never = {"count": 0, "max": None}
    results = {"seconds_to_agree": never, "unhealed": 1, "memory_peak_bytes": 17 * 2**30}
    parted = cell("partition", results, nodes=10_000, seconds=120, runs=1)
    found = {"cells": [parted], "traces": {"release": "a", "debug": "a"}, "missing": []}
    lines = table.table(found).splitlines()
    shown = [line for line in lines if "halves agree" in line or "memory" in line]
    assert [line.split("|")[5].strip() for line in shown] == ["NO", "NO"]


def test_a_record_without_the_cpu_starvation_experiment_has_no_verdict_on_it() -> None:
    found = {"cells": [], "traces": {"release": "a", "debug": "a"}, "missing": []}
    assert [row.experiment for row in table.rows(found)] == ["trace of both builds"]


def test_the_published_table_names_missed_targets_of_its_own_experiments_only(monkeypatch) -> None:
    monkeypatch.setattr(table, "SECTIONS", (table._load,))
    found = record.read(next((ROOT / file.KEPT).glob("gossip-sim-*.json")))
    found["cells"].append(cell("speed", {"node_seconds_per_processor_second": 1.0}))
    assert "Check failed" not in overview(found)
    table.select(found, "idle")[-1]["results"]["bytes_per_member_second"]["max"] = 151.0
    assert overview(found).endswith("max 151 B/s, but must be ≤ 150 B/s.")


def test_the_codecs_recorded_times_are_plain_figures_without_a_target() -> None:
    found = record.read(next((ROOT / file.KEPT).glob("gossip-sim-*.json")))
    timed = [row for row in table._codec(found) if row.found.endswith((" ns", " ms"))]
    assert len(timed) > len(table.CODEC_TIMINGS)
    assert {(row.bar, row.holds) for row in timed} == {("", None)}


@pytest.mark.parametrize(("experiment", "has_chart"), [("codec", False), ("idle", True)])
def test_a_record_of_a_single_experiment_is_shown(experiment, has_chart, tmp_path, capsys) -> None:
    found = record.read(next((ROOT / file.KEPT).glob("gossip-sim-*.json")))
    record.write(path := tmp_path / "sim.json", found | {"cells": table.select(found, experiment)})
    main(["--record", str(path)])
    assert "10,000" in capsys.readouterr().out
    assert path.with_suffix(".svg").exists() == has_chart
