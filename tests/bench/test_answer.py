"""The answer on one screen, the budget, the CSV and the comparison, on runs with known answers."""

import csv
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.bench_runs import SWEPT, WORKLOADS, manifest, swept, window, write_run
from ztransport_bench import load
from ztransport_bench.analysis import statistics
from ztransport_bench.analysis.record import Run, open_run
from ztransport_bench.comparisons import update_docs
from ztransport_bench.host.processes import BenchError
from ztransport_bench.plan import variants, workloads
from ztransport_bench.report import answer, budget, compare, export


@pytest.fixture(scope="module")
def record(tmp_path_factory):
    return swept(tmp_path_factory.mktemp("runs") / "run", label="=cmd|\x1b[2J")


@pytest.fixture(scope="module")
def summary(record):
    return load(record).summary()


def of_windows(windows, **facts):
    names = dict.fromkeys(one["variant"] for one in windows)
    made = (
        manifest(names, WORKLOADS[:1], blocks=windows[-1]["block"] + 1) | {"complete": True} | facts
    )
    return answer.of(statistics.summarise(Run(Path("made"), made, windows)))


def bench(*words, **options):
    command = [Path(sys.executable).with_name("ztransport"), "bench", *words]
    return subprocess.run(command, capture_output=True, check=False, **options)


def test_each_variant_has_throughput_and_the_highest_rate_that_saturates_nothing(summary):
    found = answer.of(summary)
    rows = {row[0]: row[1:] for row in found.table.rows}
    assert "at 20,000 messages/s" in found.caption
    assert rows["plaintext"][1:] == ["", "80 µs", "80 µs", "0.08", "0.08"]
    assert rows["plaintext (control)"][1].startswith("tie (")
    assert rows["TLS at nginx"][1].startswith("-60 % (")
    assert int(rows["TLS in the process"][0].replace(",", "")) == pytest.approx(200_000, rel=0.01)
    plain, proxy = found.sentences
    assert plain.startswith("Against plaintext, TLS in the process carries 20 % fewer messages/s (")
    assert proxy.startswith("Against the best proxy (HAProxy), TLS in the process carries 6")
    assert "\x1b" not in str(found)


def test_the_users_rate_is_stated_even_if_it_overloads_a_variant(tmp_path):
    found = answer.of(load(swept(tmp_path / "run", asked=[110_000])).summary())
    marks = {row[0]: row[-1].lstrip("0123456789.") for row in found.table.rows}
    assert "at 110,000 messages/s" in found.caption
    assert (marks["TLS at nginx"], marks["TLS in the process"]) == ("!*", "")
    assert found.legend == "! overloaded  * server's core saturated  tie = within the noise"
    assert "quiet machine" in found.conditions


def test_an_older_records_overload_is_a_result_too():
    behind = {"seconds": 1.4, "valid": False, "reasons": ["overload: 9 of 10 sends met the bound"]}
    windows = [window(name, block) for block in range(6) for name in ("plain", "tls")]
    windows += [window("proxy-tls:nginx", block) | behind for block in range(6)]
    found = of_windows(windows)
    assert found.table.rows[-1][-1].endswith("!")
    assert (found.notes, "quiet machine" in found.conditions) == ([], True)


def test_a_tie_has_the_bounds_of_its_own_interval():
    windows = [
        window(name, block, costs={"broker": cost})
        for block in range(12)
        for name, cost in {"plain": 4, "plain-twin-1": 4, "tls": 5.2 if block % 3 else 3.95}.items()
    ]
    assert "ties in CPU (-2 to +30 %)" in of_windows(windows).sentences[0]


def test_cpu_is_not_compared_on_a_saturated_core():
    windows = [
        window(name, block, costs={"broker": 19.5})
        for block in range(6)
        for name in ("plain", "tls")
    ]
    assert "the server's core is saturated" in of_windows(windows).sentences[0]


def test_a_saturated_load_generator_is_marked():
    windows = [window("plain", 0, costs={"generator": 19.5, "broker": 5}, load="closed")]
    found = of_windows(windows)
    assert (found.table.rows[0][1], found.legend) == ("50,000^", "^ load generator saturated")


def test_two_variants_compare_without_plaintext_and_its_control():
    windows = [window(name, block) for block in range(6) for name in ("tls", "proxy-tls:nginx")]
    assert "uses 57 % less CPU (-58 to -57 %)" in of_windows(windows).sentences[0]


def test_every_workload_shows_what_it_resolves(tmp_path):
    found = answer.of(load(write_run(tmp_path / "run", blocks=6)).summary())
    assert found.others.headers[1:] == ["plaintext", "TLS", "mutual TLS", "proxy"]
    ((title, _, tls, _, _),) = found.others.rows
    assert (title, int(tls.removesuffix(" %"))) == (WORKLOADS[0], pytest.approx(-13, abs=2))


def test_the_conditions_name_what_limits_the_machine():
    machine = {"cpus_usable": [3], "cpu_quota": 0.5, "is_emulated": True}
    environment = {"cpu_model": "Intel(R) Xeon(R) Gold 6130 CPU @ 2.10GHz", "machine": machine}
    found = of_windows([window()], environment=environment, programs={"relay": {}})
    assert found.conditions == (
        "On loopback, 1 core for both sides, CPU quota 0.5, Intel Xeon Gold 6130, AES-GCM, "
        "quiet machine."
    )
    assert ["emulated" in found.notes[0], "built-in relay" in found.notes[1]] == [True, True]


@pytest.mark.parametrize("count", [3, 6, 9, len(variants.VARIANTS)])
def test_the_answer_fits_one_screen_whatever_was_measured(count):
    windows = [
        window(name, 0, costs={"broker": 19.9}, workload=work, load=kind)
        for name in list(variants.VARIANTS)[:count]
        for work in workloads.profile("standard").workloads
        for kind in ("open", "closed")
    ]
    skipped = {f"proxy-tls:{number}": f"{number} long " * 40 for number in range(count // 3)}
    lines = str(of_windows(windows, label="long " * 40, skipped=skipped)).splitlines()
    assert len(lines) < 30
    assert max(map(len, lines)) <= 100


def test_a_report_prints_in_any_encoding(record):
    done = bench("report", record, env={"PYTHONIOENCODING": "ascii", "HOME": str(record)})
    assert (done.returncode, b"TLS at nginx" in done.stdout) == (0, True)


def test_the_budget_interpolates_names_ties_and_never_extrapolates(summary):
    tls = next(one for one in budget.at_rate(summary, 15_000) if one.variant == "tls")
    assert (tls.p99_us, tls.cores) == pytest.approx((75, 0.075), rel=0.01)
    assert budget.advice(summary, 15_000, 1).endswith(
        "TLS in the process; mutual TLS in the process."
    )
    assert budget.advice(summary, 15_000, 0.07).endswith("No encrypted variant meets the budget.")
    assert budget.advice(summary, 200_000, 1).endswith("Measure again with --rate 200000.")


def test_the_csv_has_every_row_and_no_formula(summary, tmp_path):
    export.write_csv(tmp_path / "out.csv", summary)
    with (tmp_path / "out.csv").open(newline="") as file:
        rows = list(csv.DictReader(file))
    assert len(rows) == 4 * len(SWEPT)
    assert {row["label"][:5] for row in rows} == {"'=cmd"}
    tls = next(row for row in rows if (row["variant"], row["load"]) == ("tls", "closed"))
    assert float(tls["throughput_ratio"]) == pytest.approx(0.8, rel=0.02)


def test_a_comparison_fails_beyond_its_threshold(record, tmp_path):
    arm = {"cpu_model": "Arm Neoverse V1", "architecture": "aarch64"}
    slower = swept(tmp_path / "run", SWEPT | {"tls": 6.0}, environment=arm)
    a, b = open_run(record), open_run(slower)
    assert [(one.variant, one.metric) for one in compare.of(a, b).regressions] == [
        ("tls", "throughput")
    ]
    assert not compare.of(a, b, "20%").regressions
    assert not compare.of(b, a, 0).regressions
    assert {one.metric for one in compare.of(a, b, 10, ["p50"]).regressions} == {"p50"}
    done = bench("compare", record, slower, "--html", tmp_path / "both.html", text=True)
    assert done.returncode == 1
    for shown in (done.stdout, (tmp_path / "both.html").read_text()):
        assert "Arm Neoverse V1 (aarch64)" in shown
        assert "1 regression beyond the threshold of 10 %." in shown


def test_runs_with_nothing_in_common_do_not_pass(record, tmp_path):
    other = open_run(write_run(tmp_path / "run", blocks=1, workloads=WORKLOADS[:1]))
    with pytest.raises(BenchError, match="no workload and variant in common"):
        compare.of(open_run(record), other)
    with pytest.raises(BenchError, match="--threshold nan: give a percentage"):
        compare.of(other, other, "nan")


def test_figures_of_an_emulated_processor_are_not_published(tmp_path):
    path = swept(tmp_path / "run", blocks=1, environment={"machine": {"is_emulated": True}})
    with pytest.raises(SystemExit, match="emulated processor"):
        update_docs.main([str(path)])


def test_a_large_difference_beside_a_noisy_control_is_unsure_and_no_tie():
    windows = [
        window(name, block, costs={"broker": cost})
        for block in range(6)
        for name, cost in {"plain": 4, "plain-twin-1": 2 + block, "tls": 5}.items()
    ]
    assert "uses 25 % more CPU (unsure)" in of_windows(windows).sentences[0]
