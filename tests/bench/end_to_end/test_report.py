"""A run's sentences, tables and columns, and the command `bench report`."""

from __future__ import annotations

import json
import re
from pathlib import Path

import numpy as np
import pytest

from comparisons.membership import __main__ as membership
from comparisons.sim import __main__ as sim
from tests.support.bench_results import result_of
from tests.support.bench_runs import COSTS, WORKLOADS, disturbed, manifest, window, write_run
from tests.support.commands import ztransport
from ztransport_bench import BenchError, load, results
from ztransport_bench.record import WINDOWS, Run, RunDirectory, open_run
from ztransport_bench.report import answer, page, verbose
from ztransport_bench.report.format import words
from ztransport_bench.report.tables import variant_tables
from ztransport_bench.report.text import conditions
from ztransport_bench.result import Result, evaluate
from ztransport_bench.stats import statistics
from ztransport_bench.stats.statistics import Summary


@pytest.fixture(scope="module")
def run_path(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return write_run(tmp_path_factory.mktemp("runs") / "run", blocks=6, samples=200)


def summary_of(costs: dict[str, float], blocks: int = 6, **changes: object) -> Summary:
    """A summary of an open-loop run whose blocks differ by a tenth of a percent."""
    windows = [
        window(variant, block, costs={"broker": cost * (1 + (block % 2) / 1000)})
        for block in range(blocks)
        for variant, cost in costs.items()
    ]
    made = manifest(costs, WORKLOADS[:1], blocks=blocks) | {"complete": True} | changes
    return statistics.summarise(Run(Path("made"), made, windows))


CONTROLS = {"plain": 4.0, "plain-twin-1": 4.01, "plain-twin-2": 4.0}


ADVICE = "\nUse TLS in the process"


def test_a_run_without_a_valid_pair_of_tls_and_plaintext_measurements_reports_no_comparison() -> (
    None
):
    windows = [window("plain", 0), window("tls", 0, reasons=["errors: 3"]), window("tls", 1)]
    summary = statistics.summarise(Run(Path("made"), manifest(), windows))
    assert " ".join(answer.of(result_of(summary)).sentences).startswith("This run does not compare")
    assert verbose.details(result_of(summary))


def test_caveats_report_an_unfinished_run_and_identical_control_variants_that_differ() -> None:
    clean = summary_of({**CONTROLS, "tls": 5.0})
    assert conditions.caveats(result_of(clean)) == []
    noisy = summary_of({**CONTROLS, "plain-twin-2": 4.4, "tls": 5.0}, complete=False)
    unfinished, control = conditions.caveats(result_of(noisy))
    assert "not finished" in unfinished
    assert "second control differs by 10 %" in control


def test_the_full_report_has_every_variant_workload_and_cost_component(run_path: Path) -> None:
    text = verbose.details(evaluate(open_run(run_path)))
    assert text.startswith(verbose.MEASURED_AS)
    assert "request/reply 128 B, 64 in flight at 50,000 messages/s" in text
    assert "request-128-x1, closed loop" in text
    for variant in COSTS:
        assert len(re.findall(rf"\| {re.escape(words.way(variant))} +\|", text)) == 2 * 4
    for part in ("proxy hop", "encryption", "encryption at a proxy", "proxy instead of process"):
        assert f"| {part}: " in text
    assert "TLS at nginx vs TLS in the process" in text


def test_verbose_tables_use_the_same_wording_as_the_summary_and_no_internal_json_labels() -> None:
    text = verbose.details(result_of(summary_of({**CONTROLS, "tls": 4.001, "mtls": 5.0})))
    assert " tie (" in next(line for line in text.splitlines() if line.startswith("| TLS in"))
    assert " +25 % (" in next(line for line in text.splitlines() if line.startswith("| mutual"))
    assert not re.search("resolved|twin", text)


def test_invalid_windows_are_listed_with_their_reason_below_the_table() -> None:
    windows = [window(variant, block) for block in range(6) for variant in (*CONTROLS, "tls")]
    windows.append(window("tls", 6, count=0, reasons=["proxy died: nginx was ended by SIGKILL"]))
    text = verbose.details(evaluate(Run(Path("made"), manifest(), windows)))
    assert "invalid, TLS in the process: proxy died (1)" in text
    assert " 6/7 |" in text


def test_the_table_has_a_cpu_column_for_a_proxy_only_if_a_proxy_ran() -> None:
    plain = variant_tables.costs(summary_of({**CONTROLS, "tls": 5.0}).scenes[0])
    assert "server proxy" not in plain.headers
    windows = [window("proxy-plain:nginx", 0)]
    scene = statistics.summarise(Run(Path("made"), manifest(), windows)).scenes[0]
    assert "server proxy" in variant_tables.costs(scene).headers


def test_an_unknown_column_is_refused_with_the_known_ones(run_path: Path) -> None:
    with pytest.raises(KeyError, match="no column 'p99'.*response_p99_us"):
        load(run_path)["p99"]


def test_a_loaded_run_has_numpy_columns_with_one_row_per_measurement_window(run_path: Path) -> None:
    runs = load(run_path)
    assert {column.shape for column in runs.values()} == {(runs.rows,)}
    assert runs.rows == len(runs.run.windows) == 6 * len(COSTS) * len(WORKLOADS) * 2
    tls = runs.where(variant="tls", workload="request-128-x64", load="open", valid=True)
    assert tls.rows == 6
    assert set(tls["variant"]) == {"tls"}
    assert tls["cpu_us"] == pytest.approx(tls["cpu_us_generator"] + tls["cpu_us_broker"])
    assert np.isnan(tls["cpu_us_server_proxy"]).all()
    assert np.isnan(tls["response_p99_us"]).all()  # A p99 needs at least 1,000 samples.
    assert (tls["response_p90_us"] > 0).all()
    summary = runs.summary()
    assert len(summary.scenes) == 4


def test_a_data_frame_of_a_run_has_a_row_for_each_window(run_path: Path) -> None:
    pandas = pytest.importorskip("pandas")
    for runs in load(run_path), load(run_path).where(variant="tls"):
        frame = pandas.DataFrame(runs)
        assert (len(frame), list(frame.columns)) == (runs.rows, list(runs))


def test_results_are_those_of_the_selected_windows(run_path: Path) -> None:
    runs = load(run_path)
    of_tls = [row for row in results(runs) if row["variant"] == "tls"]
    assert results(runs.where(variant="tls")) == of_tls
    assert results(runs.where(variant="missing")) == []
    (row,) = results(runs.where(variant="tls", workload=WORKLOADS[0]).where(load="closed", block=2))
    assert (row["variant"], row["blocks"]) == ("tls", 1)
    assert row["throughput_ratio"] == pytest.approx(4 / 4.6, rel=0.05)


def test_an_empty_run_loads_with_no_rows_and_a_missing_one_raises(tmp_path: Path) -> None:
    run = RunDirectory.create(tmp_path / "run", manifest())
    runs = load(run.path)
    assert runs.rows == 0
    assert runs.where(variant="tls").rows == 0
    with pytest.raises(BenchError):
        load(tmp_path / "nowhere")


def bench_report(*arguments):
    return ztransport("bench", "report", *arguments)


@pytest.mark.slow
def test_the_command_rebuilds_the_page_and_prints_the_tables(tmp_path: Path) -> None:
    path = write_run(tmp_path / "run", blocks=6, workloads=WORKLOADS[:1])
    done = bench_report(path)
    assert (done.returncode, done.stderr) == (0, "")
    assert ADVICE in done.stdout
    assert done.stdout.endswith(f"Page: {path / 'page.html'}\n")
    assert (path / "page.html").is_file()


@pytest.mark.slow
def test_report_json_prints_a_truncated_record_and_exits_with_3(tmp_path: Path) -> None:
    path = write_run(tmp_path / "run", blocks=6, workloads=WORKLOADS[:1])
    whole = (path / WINDOWS).read_bytes()
    (path / WINDOWS).write_bytes(whole[:-40])
    done = bench_report(path, "--json")
    found = json.loads(done.stdout)
    assert (found["windows"], done.returncode) == (6 * 9 * 2 - 1, 3)
    assert len(done.stderr.splitlines()) == 1
    assert "is cut off" in done.stderr
    assert not (path / "page.html").exists()


@pytest.mark.slow
def test_the_summary_is_printed_even_if_the_page_cannot_be_written(tmp_path: Path) -> None:
    path = write_run(tmp_path / "run", blocks=6, workloads=WORKLOADS[:1])
    (path / "page.html").mkdir()
    done = bench_report(path)
    assert (done.returncode, len(done.stderr.splitlines())) == (2, 1)
    assert "page.html: Is a directory; the record is whole" in done.stderr
    assert ADVICE in done.stdout


@pytest.mark.slow
def test_report_exits_with_3_if_a_variant_has_too_few_valid_measurements(tmp_path: Path) -> None:
    run = RunDirectory.create(tmp_path / "run", manifest(("plain",), WORKLOADS[:1]))
    for block in range(6):
        run.append(window("plain", block, reasons=["errors: 3"] if block < 4 else ()))
    run.finish()
    for more in ([], ["--json"]):
        done = bench_report(run.path, *more)
        assert (done.returncode, len(done.stderr.splitlines())) == (3, 1)
        assert "plain, request-128-x1, open loop: only 2 of 6 blocks count" in done.stderr
        assert done.stdout


@pytest.mark.slow
@pytest.mark.parametrize("name", ["missing", "pyproject.toml"])
def test_report_on_a_path_without_a_record_gives_a_one_line_error(name: str) -> None:
    done = bench_report(name)
    assert (done.returncode, len(done.stderr.splitlines())) == (2, 1)
    assert name in done.stderr


@pytest.mark.slow
def test_a_run_measured_entirely_on_a_busy_machine_gives_a_rough_result_in_every_report(
    tmp_path: Path,
) -> None:
    path = disturbed(tmp_path / "run")
    assert bench_report(path).returncode == 0
    runs = load(path)
    summary = runs.summary()
    sentence = " ".join(answer.of(result_of(summary)).sentences)
    assert "% more server CPU" in sentence
    assert "busy machine" in answer.of(result_of(summary)).conditions
    assert "rough: with disturbed windows" in verbose.details(result_of(summary))
    assert "The machine was busy, so the figures are rough" in page.render(
        Result(runs.run, summary)
    )
    assert np.median(runs.where(variant="tls", counts=True)["cpu_us"]) == pytest.approx(
        4.6, rel=0.2
    )


@pytest.mark.parametrize("program", [membership, sim])
@pytest.mark.parametrize("content", [None, "{", '{"schema_version": 1, "kind": "zeebe"}'])
def test_showing_what_is_no_record_of_a_comparison_names_the_remedy(program, content, tmp_path):
    if content:
        (tmp_path / "new.json").write_text(content)
    with pytest.raises(SystemExit, match=r"new\.json.*--run measures a new one"):
        program.main(["--record", str(tmp_path / "new.json")])
