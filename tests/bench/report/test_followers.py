"""What reports say of a record with several brokers."""

import itertools
from pathlib import Path

import pytest

from tests.support.bench_results import compared, in_full, result_of
from tests.support.bench_runs import manifest, window
from ztransport_bench.cli import main
from ztransport_bench.record import Run, RunDirectory
from ztransport_bench.report import answer, export, page
from ztransport_bench.report.text.follower_notes import legend
from ztransport_bench.result import Result, evaluate
from ztransport_bench.stats import statistics
from ztransport_bench.stats.sweep import main_sweep

NAMES = ("plain", "tls", "proxy-sidecars:nginx")


def run_of(brokers=3, between_s=(0, 0, 0), **followers):
    """Return a record in which each broker needs 100 µs, and TLS adds a tenth."""
    made = manifest(NAMES, ["custom"], blocks=6) | {"complete": True}
    handler = {"name": "log:serve", "loop": "asyncio"}
    custom = {"pattern": "cluster", "via": "gateway", "handler": handler}
    made["scenario"] |= {"cluster": ["custom"], "custom": custom}
    if brokers > 1:
        made["scenario"]["brokers"] = {"custom": brokers}
    windows = []
    for block, name, load in itertools.product(range(6), NAMES, ("open", "closed")):
        us = 100 if name == "plain" else 110 + block / 100
        own = {"costs": {"broker": brokers * us, "gateway": us}, "latencies_ns": [10**6] * 100}
        one = window(name, block, workload="custom", load=load, count=1_000, **own)
        one |= {"generation": block, "rate_asked": 1_000 if load == "open" else None}
        one["between"] = {"seconds": 1, "cpu_s": sum(between_s)}
        if brokers > 1:
            facts = {"cpu_us": [us] * (brokers - 1), "between_cpu_s": between_s[1:]}
            one["followers"] = {**facts, "is_whole": True, **followers}
        windows.append(one)
    return Run(Path("made"), made, windows)


def text_of(run):
    return " ".join(str(answer.of(evaluate(run))).split())


def test_the_result_shows_the_followers_part_and_that_all_brokers_share_a_host():
    run = run_of()
    summary, text = statistics.summarise(run), in_full(evaluate(run))
    row = export.rows(result_of(summary))[0]
    assert row["server_cpu_us_per_message"] == pytest.approx(400)
    assert row["followers_us_per_message"] == pytest.approx(200)
    for part in ("All 3 brokers share a host", "Brokers 1 and 2 use 50 %", "A mesh has 5 proxies"):
        assert part in text
    assert not {"behind:", "counted.", "Background"} & {*text.split()}
    assert ">3 brokers</text>" in page.render(Result(run, summary))


@pytest.mark.parametrize(
    ("brokers", "has_servicer", "subject"),
    [(2, True, "Broker 1 uses"), (3, True, "Brokers 1 and 2 use"), (3, False, "Followers use")],
)
def test_only_the_built_in_brokers_are_known_to_be_followers(brokers, has_servicer, subject):
    run = run_of(brokers)
    if not has_servicer:
        del run.manifest["scenario"]["custom"]["handler"]
    summary = statistics.summarise(run)
    assert any(line.startswith(subject) for line in legend(summary, main_sweep(summary)))


def test_a_single_broker_has_no_followers_in_its_result():
    assert "ollower" not in text_of(run_of(1))
    assert export.rows(evaluate(run_of(1)))[0]["followers_us_per_message"] is None


@pytest.mark.parametrize(
    ("facts", "warning"),
    [
        ({"behind": [1, 2]}, "Brokers 1 and 2 still worked 1 s after the sustained load."),
        ({"behind": [], "still_working": [0, 1]}, "Brokers 0 and 1 still worked 1 s after"),
        ({"is_whole": False}, "after 100 % of their windows, and that work is not counted"),
        ({"between_s": (0.001, 0.001, 0.2)}, "leave that out. Much of it is in broker 2."),
    ],
)
def test_work_of_followers_that_the_figures_lack_is_named(facts, warning):
    assert warning in text_of(run_of(**facts))


def test_compare_shows_different_numbers_of_brokers_side_by_side_and_judges_nothing(tmp_path):
    found = compared(run_of(1), run_of(3), 5, ["cpu"])
    assert (found.regressions, found.faults, len(found.tables)) == ([], [], 2)
    assert "because A has 1 broker and B has 3" in found.verdict
    for brokers in (1, 3):
        run = run_of(brokers)
        stored = RunDirectory.create(tmp_path / str(brokers), run.manifest)
        for one in run.windows:
            stored.append(one)
    words = ["compare", str(tmp_path / "1"), str(tmp_path / "3")]
    assert (main(words), main([*words, "--threshold", "5"])) == (0, 3)
