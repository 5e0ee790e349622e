"""`--sizes`: how the list is read, and the answer and check on records with known costs."""

import json
import random
import re
from pathlib import Path

import numpy as np
import pytest

from publish import update_docs
from tests.support.bench_runs import manifest, window
from ztransport_bench import BenchError, advice, answer, charts, cli, load, results
from ztransport_bench.job import Job
from ztransport_bench.plan.config_file import read
from ztransport_bench.plan.planning import profile_of
from ztransport_bench.plan.quantities import shown_size
from ztransport_bench.plan.settings import Settings
from ztransport_bench.record import RunDirectory

SIZES, RATE, NGINX = (128, 4_096, 65_536), 400, "proxy-tls:nginx"


def planned(**given):
    return profile_of(Settings().changed(given))


def sizes_of(plan):
    return [plan.work(name).payload_bytes for name in plan.workloads]


@pytest.mark.parametrize(
    "given",
    [
        "4KiB, 128,64k",
        ["128", "4k,64k"],
        np.array(SIZES),
        np.array(SIZES, float),
        (np.int64(128), b"x" * 4_096, "64KiB"),
    ],
)
def test_sizes_are_read_in_every_form_and_sorted(given):
    plan = planned(sizes=given)
    assert plan.workloads == ("custom-128", "custom-4096", "custom-65536")
    assert sizes_of(plan) == [*SIZES]


def test_numpys_numbers_and_ranges_are_settings_like_pythons():
    assert planned(size=np.int64(1_024), rate=np.arange(200, 401, 200)) == planned(
        size=1_024, rate=range(200, 401, 200)
    )
    assert planned(rate=range(200, 401, 200)).rates == (200, 400)
    with pytest.raises(BenchError, match="tobytes"):
        planned(payload=np.zeros(3, np.uint8))


def test_a_toml_files_payloads_are_relative_to_it(tmp_path):
    (tmp_path / "a,b.json").write_text("[1]")
    (tmp_path / "run.toml").write_text('sizes = ["a,b.json", 64]')
    plan = profile_of(read(tmp_path / "run.toml"))
    assert [plan.work(name).payload for name in plan.workloads] == [b"[1]", None]


def test_the_run_says_how_it_read_the_list(tmp_path):
    (file := tmp_path / "order.json").write_text("[1]")
    lines = []
    Job(Settings(sizes=["65,536", file]), "")._announce(lines.append)
    assert lines == ["note: --sizes is read as order.json (3 B), 65 B and 536 B"]


@pytest.mark.parametrize(
    ("given", "message"),
    [
        ({"sizes": "128"}, "takes 2 to 32"),
        ({"sizes": range(1, 34)}, "takes 2 to 32"),
        ({"sizes": "128,4,096"}, "commas separate the sizes"),
        ({"sizes": "4096,4KiB"}, "4 KiB twice"),
        ({"sizes": "0,128"}, "empty message"),
        ({"sizes": "128,1GiB"}, "--sizes .* must have"),
        ({"sizes": "128,missing.json"}, "missing.json is neither"),
        ({"sizes": "128,."}, "is neither"),
        ({"sizes": [128, 1.5]}, "1.5 is neither"),
        ({"size": 128}, "combined with --size"),
        ({"payload": b"x"}, "combined with --payload"),
        ({"before": "main"}, "combined with --before"),
        ({"target": "a=zt://127.0.0.1:1"}, "combined with --target"),
        ({"workload": "request-128"}, "combined with --workload"),
        ({"p99": "5ms"}, "to test --p99, give --rate"),
        ({"rate": "auto"}, "one rate for all sizes"),
        ({"rate": [200, 400]}, "one rate for all sizes"),
    ],
)
def test_what_cannot_work_is_refused(given, message):
    with pytest.raises(BenchError, match=message):
        planned(**{"sizes": SIZES} | given)


def test_a_short_duration_keeps_every_size():
    assert sizes_of(Job(Settings(sizes=SIZES, duration="1min"), "").profile) == [*SIZES]


def sized(path, tls=(120, 150, 200), nginx=(180, 210, 300), changes=lambda *_: {}):
    """Write a run with these CPU times in µs for each size. Plaintext needs 100."""
    costs = {"plain": [100] * 3, "tls": tls, NGINX: nginx}
    names = {size: f"custom-{size}" for size in SIZES}
    made = manifest(costs, names.values(), blocks=6)
    made["environment"]["commit"] = "0123456789"
    made["scenario"] |= {
        "custom": {"payload_bytes": SIZES[-1]},
        "sizes": {name: {"payload_bytes": size} for size, name in names.items()},
        "titles": {name: f"request/reply, {shown_size(size)}" for size, name in names.items()},
        "rates_asked": [RATE],
    }
    run, noise = RunDirectory.create(path, made), random.Random(1)
    for block in range(6):
        for number, (size, name) in enumerate(names.items()):
            for variant, own in costs.items():
                for rate in (RATE, None):
                    cost = own[number] * noise.uniform(0.99, 1.01)
                    one = window(
                        variant,
                        block,
                        costs={"broker": cost},
                        workload=name,
                        load="open" if rate else "closed",
                        count=rate or round(1e6 / cost),
                        latencies_ns=[round(2e3 * cost)] * RATE,
                    )
                    one |= {"generation": block, "rate_asked": rate}
                    one["in_flight"] = None if rate else 64
                    run.append(one | changes(size, one))
    run.finish()
    return load(path)


def test_advice_that_holds_for_all_sizes_is_the_decision(tmp_path):
    runs = sized(tmp_path)
    found = answer(runs)
    assert str(found).splitlines()[1].startswith("request/reply, 128 B to 64 KiB.")
    assert found.recommendation == "From 128 B to 64 KiB: Use TLS in the process."
    assert found.decision.recommended == ("tls",)
    assert found.decision.ruled_out[NGINX].cause == "more CPU time"
    assert [row[0] for row in found.sections[1].grid.rows][::2] == [
        "128 B at 400/s",
        "64 KiB at 400/s",
    ]
    assert sorted({row["payload_bytes"] for row in results(runs)}) == [*SIZES]
    assert advice(runs, RATE, 10).startswith("From 128 B to 64 KiB: Use TLS in the process.")


@pytest.mark.parametrize(
    ("tls", "sentence"),
    [
        ((120, 150, 200), "costs over a quarter of the throughput from 4 KiB."),
        ((120, 133.3, 200), "throughput from 64 KiB, but the run cannot tell at 4 KiB."),
        ((120, 150, 120), "costs over a quarter of the throughput at 4 KiB."),
        ((110, 120, 130), "Up to 64 KiB, TLS in the process costs at most a quarter"),
        ((110, 120, 133.3), "throughput at 64 KiB, but at 128 B and 4 KiB it costs less."),
    ],
)
def test_one_sentence_says_from_which_size_tls_costs_over_a_quarter(tls, sentence, tmp_path):
    assert sentence in answer(sized(tmp_path, tls=tls)).sections[0].remark


def test_each_size_has_its_tail(tmp_path):
    (headers, rows), remark = answer(sized(tmp_path)).sections[2]
    assert (headers[0], len(rows)) == ("p90 latency", len(SIZES))
    assert re.fullmatch(r"TLS .* adds 2\d % ±\d to the p90 at 128 B, and .* at 64 KiB\.", remark)


def test_advice_that_changes_with_the_size_is_given_by_range_and_decides_nothing(tmp_path, capsys):
    found = answer(sized(tmp_path, tls=(120, 150, 400)))
    assert found.recommendation.startswith(
        "From 128 B to 4 KiB: Use TLS in the process. At 64 KiB: Use TLS at nginx. The run cannot "
        "tell where the advice changes between 4 KiB and 64 KiB: add sizes there."
    )
    assert cli.main(["report", str(tmp_path), "--json", "--check"]) == 0
    decision = json.loads(capsys.readouterr().out)["decision"]
    assert (decision["recommended"], decision["ruled_out"]) == ([], {})
    assert {one["cause"] for one in decision["inconclusive"].values()} == {"depends on the size"}


def test_each_range_has_a_line_of_its_own_and_a_failure_comes_first(tmp_path):
    runs = sized(tmp_path, changes=lambda size, one: FAULTS["sheds"](one) if size == 4_096 else {})
    for text in (str(answer(runs)).split("\n\n")[-2], advice(runs, RATE, 10).split("\n\n")[0]):
        assert [line[:18] for line in text.splitlines() if not line.startswith("  ")] == [
            "At 4 KiB: No encry",
            "At 128 B: Use TLS ",
            "At 64 KiB: Use TLS",
        ]


def test_reports_name_a_payload_file(tmp_path):
    sized(tmp_path)
    run = RunDirectory.resume(tmp_path)
    run.manifest["scenario"]["sizes"]["custom-128"]["payload_file"] = "order.json"
    run.finish()
    found = answer(load(tmp_path))
    assert found.recommendation.startswith("From order.json (128 B) to 64 KiB: Use")
    assert found.sections[1].grid.rows[0][0] == "order.json (128 B) at 400/s"


def test_a_tie_at_one_size_is_named_and_leaves_the_choice_of_the_others(tmp_path):
    found = answer(sized(tmp_path, tls=(120, 150, 300)))
    assert "At 64 KiB: Use TLS in the process or TLS at nginx: this run" in found.recommendation
    assert (found.decision.recommended, [*found.decision.ruled_out]) == (("tls",), [NGINX])


FAULTS = {
    "fails": lambda one: {"errors": {"Internal": 20}, "sent": one["count"] + 20},
    "rejects": lambda one: {"rejected": one["count"]},
    "sheds": lambda one: {"rejected": one["count"] // 10, "shed": one["count"] // 10},
}


@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("broken", SIZES)
def test_a_fault_at_any_one_size_fails_the_check(tmp_path, capsys, fault, broken):
    runs = sized(tmp_path, changes=lambda size, one: FAULTS[fault](one) if size == broken else {})
    assert cli.main(["report", str(tmp_path), "--json", "--check"]) == 1
    assert capsys.readouterr().err.startswith(f"Check failed: at {shown_size(broken)}, ")
    assert answer(runs).decision.recommended == ()


@pytest.mark.slow
@pytest.mark.parametrize(("smallest_ms", "code", "rate"), [(1, 0, RATE), (50, 1, None)])
def test_a_budget_needs_the_sustained_load_of_every_size(tmp_path, capsys, smallest_ms, code, rate):
    sized(tmp_path)
    run = RunDirectory.resume(tmp_path)
    run.update(p99_budget_s=0.01)
    second = {"count": 9, "p50_us": 1, "p99_us": 2, "slowest_us": 3, "memory_bytes": None}
    for size, ms in zip(SIZES, (smallest_ms, 1, 1), strict=True):
        evidence = load(tmp_path)._result.main.evidence
        assert (evidence.sweep.workload, evidence.to_sustain) == (f"custom-{size}", [("tls", RATE)])
        times = [ms * 10**6] * 2_000
        one = window("tls", 5, workload=f"custom-{size}", count=2_000, latencies_ns=times)
        run.append(
            one | {"rate_asked": RATE, "seconds": 5, "unbroken": True, "per_second": [second]}
        )
    assert cli.main(["report", str(tmp_path), "--json", "--check"]) == code
    output = capsys.readouterr()
    assert ("failed: at 128 B, " if code else "passed: from 128 B to 64 KiB, ") in output.err
    assert json.loads(output.out)["decision"]["sustained_rate"] == rate
    assert "Sustained load: TLS in the process at 400/s, 4 KiB" in charts(load(tmp_path))


def test_a_size_that_was_not_measured_is_named_and_decides_nothing(tmp_path):
    sized(tmp_path)
    lines = (file := tmp_path / "windows.jsonl").read_text().splitlines(keepends=True)
    file.write_text("".join(line for line in lines if "custom-4096" not in line))
    found = answer(load(tmp_path))
    assert "At 4 KiB: No recommendation: too little was measured." in found.recommendation
    assert found.decision.recommended == ()
    assert cli.main(["report", str(tmp_path), "--json", "--check"]) == 3


@pytest.mark.slow
def test_the_curves_have_each_sizes_ratio_and_interval_but_no_point_for_a_full_core(tmp_path):
    figures = charts(sized(tmp_path, nginx=(180, 210, 2_450)))
    assert len(figures) == 6
    levels = figures["Server CPU time per message against size"].axes[0].lines
    assert levels[1].get_label() == "TLS in the process"
    assert levels[1].get_ydata() == pytest.approx([120, 150, 200], rel=0.02)
    (panel,) = figures["Server CPU time against size"].axes
    curves = {line.get_label(): line.get_ydata() for line in panel.lines}
    assert curves["TLS in the process"] == pytest.approx([1.2, 1.5, 2], rel=0.02)
    assert curves["TLS at nginx"] == pytest.approx([1.8, 2.1], rel=0.02)
    ends = [segment[:, 1] for segment in panel.collections[0].get_segments()]
    assert all(
        low < y < high for (low, high), y in zip(ends, curves["TLS in the process"], strict=True)
    )


@pytest.mark.slow
def test_a_run_of_several_sizes_is_published_as_its_own_section(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    sized(Path("run"))
    update_docs.PAGE.parent.mkdir(parents=True)
    update_docs.PAGE.write_text("<!-- sizes: old --><!-- end of sizes -->")
    update_docs.main(["run"])
    assert "| 64 KiB at 400/s " in update_docs.PAGE.read_text()
    assert [one.name for one in update_docs.PAGE.parent.glob("*.svg")] == ["sizes.svg"]
