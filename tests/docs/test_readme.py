"""The figures in README.md and docs match the benchmark's result files.

An HTML comment before each group of figures names its result file.
"""

from __future__ import annotations

import json
import os
import re
from contextlib import nullcontext
from dataclasses import asdict, replace
from pathlib import Path

import pytest
import trio

import ztransport
from comparisons import commands
from comparisons.contenders import tables
from publish import readme, results, second_processor, update_docs
from tests.support import versions
from tests.support.bench_choices import CPU_US, summary_of
from tests.support.bench_results import result_of
from tests.support.checks import Finding
from ztransport_bench import record as records
from ztransport_bench.host import cpu
from ztransport_bench.record import open_run
from ztransport_bench.record.file import StealMeter
from ztransport_bench.report import answer
from ztransport_bench.result import evaluate

ROOT = Path(__file__).parents[2]
PAGES = [update_docs.README, *(page.relative_to(ROOT) for page in ROOT.glob("docs/**/*.md"))]
TEXTS = {page: (ROOT / page).read_text(encoding="utf-8") for page in PAGES}
MARK = re.compile(r"<!-- \w+: (\S+) -->")
RECORDS = sorted({record for text in TEXTS.values() for record in MARK.findall(text)})


def write_record(body: dict[str, object], **environment: object) -> None:
    """Write a stress test's record to new.json, by default as if measured at a clean commit."""
    found = records.create("stress", ["measure"], 0, body)
    found["environment"] |= {"commit": "0123456789", "commit_is_dirty": False, **environment}
    records.write(Path("new.json"), found)


@pytest.mark.slow
@pytest.mark.parametrize("record", RECORDS)
def test_published_figures_match_the_benchmark_result_file_that_their_page_cites(
    record: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(ROOT)
    sections = update_docs.sections(Path(record))
    cited = [(page, text) for page, text in sections if MARK.match(text)[0] in TEXTS[page]]
    assert [text for page, text in cited if text not in TEXTS[page]] == []
    assert len(cited) == sum(MARK.findall(text).count(record) for text in TEXTS.values())


def contents_of(record: str) -> records.Record:
    path = ROOT / record
    stored = path / "manifest.json" if path.is_dir() else path
    return json.loads(stored.read_text(encoding="utf-8"))


def test_every_published_figure_is_of_this_release():
    """While a release is prepared, its records replace those of the last one step by step.

    The table of other processors reads further records, and names their releases.
    """
    assert MARK.findall(TEXTS[update_docs.README])
    assert MARK.findall(TEXTS[update_docs.PAGE])
    releases = {record: results.release(contents_of(record)) for record in RECORDS}
    current = {ztransport.__version__, versions.IN_CHANGELOG[0]}
    assert {record: one for record, one in releases.items() if one not in current} == {}


@pytest.mark.parametrize("record", RECORDS)
def test_every_published_figure_is_of_a_guided_build(record):
    assert contents_of(record)["environment"]["built_with"]["pgo"] == "yes"


@pytest.mark.parametrize("page", [update_docs.README, update_docs.PAGE], ids=str)
def test_no_measured_time_or_rate_is_written_by_hand(page):
    by_hand = re.sub(r"(?s)<!-- (\w+): .*?<!-- end of \1 -->", "", TEXTS[page])
    assert re.findall(r"\d ?(?:µs|ns|times)\b|\d/s\b|±\d", by_hand) == []


@pytest.mark.parametrize(
    ("stored", "printed"),
    [
        (
            "python -m ztransport_bench.comparisons.grpc_servicers --rounds=6",
            "make compare NAME=grpc_servicers ARGS=--rounds=6",
        ),
        ("python -m comparisons.zeebe --record=new.json", "make compare NAME=zeebe"),
        (
            "ztransport bench zeebe --record results/new.json --security tls",
            "make compare NAME=zeebe ARGS='--security tls'",
        ),
        (
            "python -m tests.stress edge_upstream envoy --record results/new.json",
            "make stress NAME=edge_upstream ARGS=envoy",
        ),
    ],
)
def test_a_stored_command_is_printed_for_make_and_without_its_output(stored, printed):
    assert commands.for_make(stored) == printed


def test_each_comparison_that_a_page_tells_make_to_run_exists():
    makefile = (ROOT / "scripts/make/benchmarks.mk").read_text(encoding="utf-8")
    known = re.search(r"COMPARISONS := (.*)", makefile)[1].split()
    named = re.findall(r"make compare NAME=(\w+)", "".join(TEXTS.values()))
    assert named
    assert set(named) <= set(known)


@pytest.mark.slow
def test_the_readmes_chart_and_its_table_show_the_summary_of_an_undisturbed_run():
    (record,) = (ROOT / "bench/records").glob("brief-*")
    page = TEXTS[update_docs.README]
    assert f"<!-- costs: {record.relative_to(ROOT)} -->" in page
    summary = evaluate(open_run(record)).summary
    assert summary.disturbed <= 0.1 * summary.windows

    printed = [row[1:] for row in answer.of(result_of(summary)).sections[0].grid.rows]
    headline = re.search(r"(?s)<!-- headline: .*?<!-- end of", TEXTS[update_docs.PAGE])[0]
    _, _, *lines = (line for line in headline.splitlines() if line.startswith("|"))
    # Below each figure stands its change from plaintext, which the summary lacks.
    rows = [[cell.partition("<br>")[0].strip() for cell in line.split("|")[2:-1]] for line in lines]
    assert len(rows) >= 5
    printed = [" ".join(" ".join(row).replace("µs", "").split()) for row in printed]
    shown = [" ".join(" ".join(row).replace("µs", "").split()) for row in rows]
    assert [row for row in shown if row not in printed] == []
    chart = (ROOT / update_docs._LEAD_CHART).read_text(encoding="utf-8")
    for throughput, _, median, _, cpu_time, *_ in rows:
        assert [cell for cell in (throughput, median, cpu_time) if f">{cell}<" not in chart] == []


@pytest.mark.parametrize(("disturbed", "is_refused"), [(100, False), (101, True)])
def test_a_default_run_may_have_a_tenth_of_its_windows_disturbed(disturbed, is_refused):
    summary = replace(summary_of(), disturbed=disturbed, windows=1_000)
    summary.manifest["environment"]["commit"] = "0123456789"
    refusal = pytest.raises(SystemExit, match=r"101 of its 1,000 windows .* idle machine")
    with refusal if is_refused else nullcontext():
        update_docs._sections_of_run(Path("new"), result_of(summary))


@pytest.mark.parametrize(("factor", "spread"), [(1.05, "5.0 %"), (1.5, "50 %")])
def test_the_advice_on_other_machines_follows_their_ratios(factor, spread):
    dearer = summary_of(CPU_US | {"tls": factor * CPU_US["tls"]})
    others = [second_processor.OtherRun(Path("other"), run) for run in (summary_of(), dearer)]
    text = second_processor.advice(summary_of(), others)
    assert text.startswith("Among 3 processor models")
    assert f"{spread} for CPU time with small messages" in text


@pytest.mark.slow
def test_a_result_from_arm_joins_those_of_the_other_processors(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    published = next((ROOT / "bench/records").glob("brief-*"))
    arm = Path("records/extra/arm-2027-01-04")
    arm.parent.mkdir(parents=True)
    for record in (arm, Path("records/brief-1"), Path("records/extra/second-processor-1")):
        record.symlink_to(published)
    update_docs.PAGE.parent.mkdir(parents=True)
    for page in (update_docs.README, update_docs.PAGE):
        page.write_text(TEXTS[page], encoding="utf-8")
    update_docs.main([str(arm)])
    assert f"- **B**, `{arm}`, is one " in update_docs.PAGE.read_text(encoding="utf-8")
    assert "Among 3 processor models" in update_docs.PAGE.read_text(encoding="utf-8")


def test_updating_the_docs_refuses_a_benchmark_result_that_lacks_a_figure_they_show(
    tmp_path: Path,
) -> None:
    partial = json.loads(next((ROOT / "bench/records").glob("zeebe-[0-9]*.json")).read_text())
    partial["cells"] = [cell for cell in partial["cells"] if cell["contender"] != "zeebe"]
    (record := tmp_path / "zeebe.json").write_text(json.dumps(partial))
    with pytest.raises(SystemExit, match="measure with the default choices"):
        update_docs.sections(record)


def test_the_readmes_command_for_any_server_begins_that_of_the_guide_which_a_test_runs():
    command = re.search(r"(?s)ztransport bench run .*?(?=\n```)", TEXTS[update_docs.README])[0]
    assert command in TEXTS[Path("docs/guide/benchmark-any-server.md")]


@pytest.mark.parametrize(
    ("stolen", "shown"), [(50, "(5.0 % steal time)"), (51, "(**disturbed by 5.1 % steal time**)")]
)
def test_a_comparison_names_its_versions_and_steal_time(stolen, shown, tmp_path, monkeypatch):
    def write_ticks(busy, stolen):
        lines = (f"cpu{core} {busy} 0 0 0 0 0 0 {stolen}" for core in os.sched_getaffinity(0))
        cpu.STAT.write_text("\n".join(lines))

    monkeypatch.setattr(cpu, "STAT", tmp_path / "stat")
    write_ticks(0, 700)
    steal = StealMeter()
    write_ticks(1000 - stolen, 700 + stolen)
    text = readme.machine(records.create("zeebe", [], 0, {}, steal))
    assert shown in text
    assert re.search(rf"\(ztransport \d\S+, Trio {re.escape(trio.__version__)}\)", text)


def published_speeds() -> str:
    record = ROOT / re.search(r"<!-- contenders: (\S+)", TEXTS[update_docs.COMPARISONS])[1]
    return tables.speeds(tables.samples_of(records.read(record)))


def test_the_chart_comparing_transports_shows_every_rate_of_its_record() -> None:
    rates = re.findall(r"[\d.]+ [kMG]\b", published_speeds())
    chart = (ROOT / update_docs.CONTENDERS_CHART).read_text(encoding="utf-8")
    assert rates
    assert [rate for rate in rates if f">{rate}<" not in chart] == []


def test_a_table_stored_in_a_record_replaces_only_the_text_between_its_marks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    tables = {"cost": "| a |\n|---|\n| 1 |\n\nOne run."}
    write_record({"tables": tables})
    with pytest.raises(SystemExit, match="no page in docs has the mark '<!-- cost: "):
        update_docs.main(["new.json"])

    (page := Path("docs", "guide", "page.md")).parent.mkdir(parents=True)
    page.write_text("before\n<!-- cost: old.json -->\n| 2 |\n<!-- end of cost -->\nafter\n")
    update_docs.main(["new.json"])
    head, _, tail = page.read_text().partition(" Measured at commit ")
    assert head == f"before\n<!-- cost: new.json -->\n{tables['cost']}"
    assert re.match(r".* with Python \S+ \(.*buil.*\)\. ", tail)
    assert tail.endswith("To measure again, run `measure`.\n<!-- end of cost -->\nafter\n")


@pytest.mark.parametrize("environment", [{"commit_is_dirty": True}, {"commit": None}])
def test_a_record_that_is_not_of_a_clean_commit_is_not_published(
    environment: dict[str, object], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    write_record({"tables": {}}, **environment)
    with pytest.raises(SystemExit, match="not of a clean commit"):
        update_docs.main(["new.json"])


def test_a_comparison_with_too_few_rounds_for_an_interval_is_not_published(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_record({"tables": {}, "rounds": 5})
    with pytest.raises(SystemExit, match=r"too few rounds .* --rounds 6"):
        update_docs.main(["new.json"])


def test_every_stored_record_is_cited_by_a_page():
    kept = ROOT / "bench/records"
    runs = [manifest.parent for manifest in kept.rglob("manifest.json")]
    # A run in the folder of another run is a part of that record.
    stored = [*kept.glob("*.json"), *(run for run in runs if run.parent not in runs)]
    others = re.findall(r"(?m)^- \*\*[B-Z]\*\*, `(\S+)`", TEXTS[update_docs.PAGE])
    assert sorted(str(path.relative_to(ROOT)) for path in stored) == sorted([*RECORDS, *others])


def test_a_table_names_its_failed_checks_and_the_tests_that_may_have_left_out_rows(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("docs").mkdir()
    Path("docs", "page.md").write_text("<!-- cost: old.json --><!-- other: old.json -->")
    findings = [Finding("delay", "2 s", "at most 1", False), Finding("", figures={"mark": "cost"})]
    tests = [
        {"test": "f.py::test_a[trio]", "outcome": "failed", "findings": [*map(asdict, findings)]},
        {"test": "f.py::test_b", "outcome": "failed", "findings": []},
        {"test": "f.py::test_c", "outcome": "passed", "findings": []},
    ]
    write_record({"tests": tests, "tables": {"cost": "One run.", "other": "One run."}})
    (_, cost), (_, other) = update_docs.sections(Path("new.json"))
    missed = "**Check failed (trio):** delay was 2 s, but must be at most 1."
    assert f"One run. {missed} **Check failed:** `test_b`. Measured" in cost
    assert "One run. **Check failed:** `test_b`. Measured" in other
