"""The verdict of a run with `--before`, on records with known costs."""

import html
import json
import random
from unittest import mock

import pytest

from tests.support.bench_results import compared
from tests.support.bench_runs import manifest, window
from ztransport_bench import answer, charts, cli, load, results
from ztransport_bench.record import WINDOWS, RunDirectory, open_run
from ztransport_bench.report import check_line
from ztransport_bench.report.page import render
from ztransport_bench.result import evaluate
from ztransport_bench.stats import statistics

COUNT = 1_000


def side(path, name, blocks, cpu_us=100, later_us=0, idle_s=0, latency=1, rejected=0, full=False):
    """Write one side. The machine's speed changes by up to 60 %, but alike for both sides."""
    made = manifest(["tls"], ["custom"], blocks=blocks)
    made["scenario"]["custom"] = {"handler": {"name": "orders:handle"}}
    idle = {"tls": {"seconds": 10, "cpu_s": idle_s}}
    made["pair"] = {"side": name, "name": f"<{name}>", "idle": idle, "warm_up_share": 0}
    run, machine, noise = RunDirectory.create(path, made), random.Random(0), random.Random(name)
    for block in range(blocks):
        pace = machine.uniform(1, 1.6) * noise.uniform(0.995, 1.005)
        for number, rate in enumerate([COUNT, COUNT, None]):
            costs = {"broker": 990 if full and rate else cpu_us * pace}
            times = [round(2e5 * pace * latency)] * 50
            load = "open" if rate else "closed"
            one = window(
                "tls",
                block,
                costs=costs,
                workload="custom",
                load=load,
                count=COUNT,
                latencies_ns=times,
            )
            one |= {"generation": block, "round": number, "rate_asked": rate, "rejected": rejected}
            if number:
                one["between"] = {"seconds": 1, "cpu_s": later_us * pace * COUNT / 1e6}
            run.append(one | {"in_flight": None if rate else 64})
    run.finish()
    return open_run(path)


def sides_compared(path, new, old=None, blocks=6):
    earlier = side(path / "before", "before", blocks, **old or {})
    return compared(earlier, side(path, "after", blocks, **new), 3, ["cpu"])


@pytest.mark.parametrize(
    ("cpu_us", "verdict", "regressions"),
    [(100, "No measurable change", 0), (102, "Slower", 0), (105, "Slower", 1), (95, "Faster", 0)],
)
def test_a_small_change_shows_through_the_machines_drift(tmp_path, cpu_us, verdict, regressions):
    found = sides_compared(tmp_path, {"cpu_us": cpu_us})
    assert found.verdict.startswith(f"{verdict}: server CPU time at 1,000/s changed by")
    assert (len(found.regressions), found.faults) == (regressions, [])
    (ratio,) = (one.ratio for one in found.changes if one.metric == "cpu")
    assert ratio.low < cpu_us / 100 < ratio.high < 1.02 * ratio.low


@pytest.mark.parametrize("cpu_us", [80, 100, 120])
def test_a_server_that_is_still_warming_up_gets_no_verdict(tmp_path, cpu_us):
    sides = [side(tmp_path / "before", "before", 6), side(tmp_path, "after", 6, cpu_us=cpu_us)]
    for run in sides:
        run.manifest["scenario"]["warm_ups"] = {"tls": {"requests": 900, "is_settled": False}}
    verdict = compared(*sides, 3, ["cpu"]).verdict
    assert not verdict.startswith(("Faster", "Slower", "No measurable"))
    assert "had not settled" in verdict


@pytest.mark.parametrize(
    ("new", "doubt"),
    [
        ({"later_us": 50}, "the new code has more background work"),
        ({"idle_s": 0.15}, "the new code has more background work"),
        ({"rejected": 20}, "rejects or fails 2.0 % of the messages, up from 0.0 %"),
    ],
)
def test_deferred_work_and_rejections_are_no_gain(tmp_path, new, doubt):
    found = sides_compared(tmp_path, {"cpu_us": 50, **new})
    assert found.verdict.startswith("Inconclusive:")
    assert doubt in found.verdict
    assert not found.regressions


def test_a_dearer_background_task_is_a_regression(tmp_path):
    (found,) = sides_compared(tmp_path, {"later_us": 120}, {"later_us": 100}).regressions
    assert found.ratio.median == pytest.approx(1.1, abs=0.01)


def test_a_loss_names_the_work_that_the_earlier_code_deferred(tmp_path):
    found = sides_compared(tmp_path, {}, {"cpu_us": 50, "idle_s": 0.15})
    assert "the earlier code had more background work" in found.verdict


def test_a_gain_counts_beside_the_same_task_and_rejections(tmp_path):
    same = {"later_us": 100, "rejected": 20}
    assert sides_compared(tmp_path, {"cpu_us": 50, **same}, same).verdict.startswith("Faster:")


OTHER_WORK = ["load: other programs took 60 % of the cores, more than 10 %"]
CHANCE = (1.0, 1.01, 1.03, 1.05, 1.07, 1.09)
"""By block, what identical code has measured on a busy machine: about +4 % (+1 to +8)."""


def checked(path, reasons, cpu=(1,) * 6, seconds=(1,) * 6, blocks_a_start=1):
    """Check a pair whose new side has these factors on its CPU time and its closed loops' time."""
    runs = side(path / "before", "before", 6), side(path, "after", 6)
    for one in runs[1].windows:
        one["cpu_us"]["broker"] *= cpu[one["block"]]
        if one["load"] == "closed":
            one["seconds"] *= seconds[one["block"]]
    for one in (*runs[0].windows, *runs[1].windows):
        one |= {"reasons": reasons, "valid": not reasons}
        one["generation"] //= blocks_a_start
    for run in runs:
        (run.path / WINDOWS).write_text("".join(json.dumps(one) + "\n" for one in run.windows))
    result = evaluate(open_run(path))
    return result.check.result, check_line.of(result)


@pytest.mark.parametrize(
    "factors",
    [
        {"cpu": CHANCE},
        {"seconds": (1.05, 1.1, 1.25, 1.35, 1.45, 1.55)},
        {"seconds": (1.05, 1.1, 1.25, 1.35, 1.45, 1.55), "cpu": (0.9,) * 6},
        {"seconds": (2, 0.9, 0.6, 3, 1.8, 1), "blocks_a_start": 2},
    ],
    ids=["cpu", "throughput", "throughput beside a gain", "three starts that agree by luck"],
)
def test_a_loss_within_a_busy_machines_noise_neither_fails_nor_passes(tmp_path, factors):
    assert checked(tmp_path / "quiet", [], **factors)[0] == "failed"
    result, line = checked(tmp_path / "busy", OTHER_WORK, **factors)
    assert result == "inconclusive"
    assert "on a busy machine, that can be chance" in line


@pytest.mark.parametrize(
    ("factors", "figure"),
    [
        ({"cpu": [1.1 * factor for factor in CHANCE]}, "server CPU time"),
        ({"cpu": CHANCE, "seconds": (2,) * 6}, "throughput"),
    ],
)
def test_a_loss_beyond_a_busy_machines_noise_fails(tmp_path, factors, figure):
    result, line = checked(tmp_path, OTHER_WORK, **factors)
    assert result == "failed"
    assert f"Slower: {figure}" in line


def test_late_sends_alone_excuse_no_loss(tmp_path):
    late = ["generator-bound: send delay p99 9.0 ms > 2 ms"]
    assert checked(tmp_path, late, cpu=CHANCE)[0] == "failed"


def test_a_new_wait_outweighs_less_cpu_time(tmp_path):
    found = sides_compared(tmp_path, {"cpu_us": 90, "latency": 2})
    assert found.verdict.startswith("Slower: median latency")


def test_at_a_rate_that_fills_the_core_the_closed_loop_shows_the_cpu_time(tmp_path):
    found = sides_compared(tmp_path, {"cpu_us": 110, "full": True}, {"full": True})
    assert found.verdict.startswith("Slower: server CPU time with 64 in flight")
    assert len(found.regressions) == 1


@pytest.mark.parametrize("old_side", ["before", "after"], ids=["paired", "separate"])
def test_one_block_raises_no_alarm(tmp_path, old_side):
    runs = side(tmp_path / "a", old_side, 1), side(tmp_path / "b", "after", 1, 130, latency=1.3)
    found = compared(*runs, 3, ["cpu", "p50"])
    assert (found.regressions, len(found.doubts)) == ([], 2)
    assert "give --blocks 6" in found.verdict


@pytest.mark.parametrize(
    ("new", "blocks", "code"),
    [
        ({}, 6, 0),
        ({"cpu_us": 105}, 6, 0),
        ({"cpu_us": 130}, 6, 1),
        ({"rejected": COUNT}, 6, 1),
        ({"cpu_us": 110}, 6, 3),
        ({}, 1, 3),
        ({"cpu_us": 300}, 1, 3),
        ({"cpu_us": 50, "idle_s": 0.15}, 6, 3),
        ({"cpu_us": 50, "rejected": 20}, 6, 3),
        ({}, 3, 0),
    ],
)
def test_a_gates_exit_code_agrees_with_its_text(tmp_path, capsys, new, blocks, code):
    runs = side(tmp_path / "before", "before", blocks), side(tmp_path, "after", blocks, **new)
    words = ["compare", *(str(run.path) for run in runs), "--metric=cpu", "--threshold=10"]
    assert cli.main(words) == code
    text = " ".join(capsys.readouterr().out.split())
    assert ("Cannot tell" in text) == (code == 3)
    assert code or "Inconclusive" not in text


@pytest.mark.parametrize(("threshold", "result"), [(50, "inconclusive"), (150, "passed")])
def test_background_work_prevents_a_pass_if_it_grew_beyond_the_threshold(
    tmp_path, threshold, result
):
    runs = side(tmp_path / "before", "before", 6, idle_s=1), side(tmp_path, "after", 6, idle_s=2)
    assert compared(*runs, threshold, ["cpu"]).result == result


def test_sides_of_different_runs_are_not_paired(tmp_path):
    old, new = side(tmp_path / "a", "before", 6), side(tmp_path / "b", "after", 6, 105)
    old.manifest["seed"] += 1
    assert not compared(old, new, 3, ["cpu"]).regressions


def test_the_terminal_the_page_and_json_give_one_verdict(tmp_path, capsys):
    sentence = sides_compared(tmp_path, {"cpu_us": 110}).verdict.partition(". ")[0]
    assert cli.main(["report", str(tmp_path)]) == 0
    assert sentence in capsys.readouterr().out
    assert sentence in (page := (tmp_path / "page.html").read_text())
    assert "Before: &lt;before&gt;" in page
    assert cli.main(["report", str(tmp_path), "--json"]) == 0
    change = json.loads(capsys.readouterr().out)["change"]
    assert (change["verdict"], change["cpu_percent"]) == ("dearer", pytest.approx(10, abs=1))


def test_the_figures_are_those_of_the_load_that_changed_for_the_worst(tmp_path, capsys):
    sides_compared(tmp_path, {"cpu_us": 110, "full": True}, {"full": True})
    cli.main(["report", str(tmp_path), "--json"])
    assert json.loads(capsys.readouterr().out)["change"]["cpu_percent"] == pytest.approx(10, abs=1)


def test_a_loss_against_code_that_rejected_the_messages_is_inconclusive(tmp_path):
    found = sides_compared(tmp_path, {}, {"cpu_us": 50, "rejected": COUNT})
    assert found.verdict.startswith("Inconclusive:")
    assert "the earlier code rejected or failed 100 % of the messages" in found.verdict
    assert (found.regressions, found.result) == ([], "inconclusive")
    assert "None rejected" not in answer(load(tmp_path)).caption


def test_every_doubt_stands_beside_the_verdict_and_no_chart_shows_one_side(tmp_path):
    old = side(tmp_path / "before", "before", 6, rejected=1)
    side(tmp_path, "after", 6)
    runs = load(tmp_path)
    runs.run.manifest["pair"] |= {"is_identical": True, "lent_files": ["<.env>"]}
    runs.run.manifest["pair"] |= {"unequal_files": ["a.ini"], "changed_dependencies": ["uv.lock"]}
    text = answer(runs).recommendation
    for doubt in ("identical code", "<.env>", "a.ini", "uv.lock", "18 of 18,000 messages before"):
        assert doubt in text
    assert compared(old, runs.run).verdict.startswith(text)
    shown = render(runs._result)
    assert f'<p class="recommendation">{html.escape(text)}</p>' in shown
    assert shown.count("<svg") == 1
    assert [*charts(runs)] == ["Change from the earlier code"]


def test_the_chart_of_a_change_has_a_bar_for_each_figure_of_the_verdict(tmp_path):
    sides_compared(tmp_path, {"cpu_us": 110, "latency": 1.5})
    (figure,) = charts(load(tmp_path)).values()
    changes = [bar.get_width() for bar in figure.axes[0].patches]
    assert changes == pytest.approx([0.1, 0.5, 0], abs=0.01)


def test_rows_name_their_side(tmp_path):
    sides_compared(tmp_path, {})
    for path, name in ((tmp_path, "after"), (tmp_path / "before", "before")):
        assert {row["side"] for row in results(load(path))} == {name}


def test_a_report_and_its_page_analyse_each_side_once(tmp_path):
    sides_compared(tmp_path, {})
    with mock.patch.object(statistics, "summarise", wraps=statistics.summarise) as spy:
        assert cli.main(["report", str(tmp_path)]) == 0
    assert [call.args[0].path for call in spy.call_args_list] == [tmp_path, tmp_path / "before"]


@pytest.mark.parametrize(
    ("new", "options", "code"),
    [
        ({}, [], 0),
        ({"cpu_us": 90}, [], 0),
        ({"cpu_us": 110}, [], 1),
        ({"cpu_us": 50, "rejected": 20}, [], 3),
        ({}, ["--p99=1s"], 3),  # too few samples
    ],
)
def test_a_check_fails_a_dearer_change_and_passes_no_doubtful_one(tmp_path, new, options, code):
    sides_compared(tmp_path, new)
    assert cli.main(["report", str(tmp_path), "--json", "--check", *options]) == code


@pytest.mark.parametrize("old_side", ["before", "after"], ids=["paired", "separate"])
def test_different_event_loops_are_named_once_beside_the_verdict(tmp_path, old_side):
    runs = side(tmp_path / "a", old_side, 1), side(tmp_path / "b", "after", 1)
    old, new = (run.manifest["scenario"]["custom"]["handler"] for run in runs)
    old["loop"] = new["loop"] = "trio"
    assert "--loop" not in compared(*runs).verdict
    new["loop"] = "asyncio"
    verdict = compared(*runs).verdict
    assert "under trio and the new code ran under asyncio" in verdict
    assert verdict.count("--loop") == 1
