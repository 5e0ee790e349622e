"""A run is valid by its blocks; exit code, notes and tables agree on that."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.bench_runs import WORKLOADS, manifest, window
from ztransport_bench import report
from ztransport_bench.analysis import coverage, statistics
from ztransport_bench.analysis.record import Record, Run
from ztransport_bench.analysis.statistics import Costs, Summary
from ztransport_bench.report import verdict

VARIANTS = ("plain", "plain-twin-1", "tls")
FAILED = ("errors: ConnectionLost 3",)
DISTURBED = ("steal: the host took 30 % of the cores, more than 5.0 %",)
BLOCKS = 12


def summary_of(windows: list[Record], *, complete: bool = True, cut: str | None = None) -> Summary:
    made = manifest(VARIANTS, WORKLOADS[:1]) | {"complete": complete}
    return statistics.summarise(Run(Path("made"), made, windows, cut))


def run_of(spoiled: dict[str, int], reasons: tuple[str, ...] = FAILED) -> Summary:
    """A run in which a variant's first blocks were spoiled."""
    return summary_of(
        [
            window(variant, block, reasons=reasons if block < spoiled.get(variant, 0) else ())
            for block in range(BLOCKS)
            for variant in VARIANTS
        ]
    )


def tls_of(summary: Summary) -> Costs:
    found = summary.scenes[0].of("tls")
    assert found is not None
    return found


@pytest.mark.parametrize(
    ("spoiled", "counted"), [({}, 12), ({"tls": 6}, 6), ({"tls": 7}, 5), ({"plain": 7}, 5)]
)
def test_half_of_the_blocks_must_count(spoiled: dict[str, int], counted: int) -> None:
    summary = run_of(spoiled)
    tls = tls_of(summary)
    assert (tls.blocks_counted, tls.blocks) == (counted, BLOCKS)
    assert tls.is_thin == (counted < 6)
    assert (coverage.fault(summary) is None) == (counted >= 6)


def test_repeats_that_were_lost_too_cost_no_block() -> None:
    windows = [
        window(variant, block, reasons=reasons)
        for block in range(BLOCKS)
        for variant in VARIANTS
        for reasons in ((DISTURBED, DISTURBED, ()) if variant == "tls" and block else ((),))
    ]
    summary = summary_of(windows)
    tls = tls_of(summary)
    assert (tls.valid, tls.invalid_windows) == (12, 22)  # by windows it would be too few
    assert tls.blocks_counted == 12
    assert coverage.fault(summary) is None
    assert not any("too few valid" in line for line in verdict.caveats(summary))


def test_a_block_counts_only_with_plain_beside_it() -> None:
    windows = [
        window(variant, block, reasons=FAILED if (block % 2 == 0) == (variant == "tls") else ())
        for block in range(BLOCKS)
        for variant in ("plain", "tls")
    ]
    tls = tls_of(summary_of(windows))
    assert (tls.valid, tls.blocks_counted) == (6, 0)
    assert tls.is_thin
    assert not coverage.answers(tls)


def test_without_plain_a_row_stands_for_itself() -> None:
    tls = tls_of(summary_of([window("tls", block) for block in range(3)]))
    assert (tls.blocks_counted, tls.blocks) == (3, 3)


def test_the_exit_the_note_and_the_table_say_the_same() -> None:
    summary = run_of({"tls": 7})
    said = coverage.fault(summary)
    assert said is not None
    assert said.startswith("tls, request-128-x1, open loop: only 5 of 12 blocks count; see the")
    assert "bench doctor" in said
    note = "request-128-x1, open loop: too few valid blocks: tls (5 of 12 blocks count)."
    assert note in verdict.caveats(summary)
    text = report.tables(summary)
    assert f"Note: {note}" in text
    assert next(line for line in text.splitlines() if "| TLS in the process " in line).endswith(
        " 5/12 |"
    )


def test_more_thin_rows_are_counted_in_one_line() -> None:
    said = coverage.fault(run_of({"plain": 7}))
    assert said is not None
    assert said.startswith("plain, request-128-x1, open loop: only 5 of 12 blocks count and 2 more")
    assert "\n" not in said


@pytest.mark.parametrize(("failed", "counted"), [(0, 12), (11, 1), (12, 0)])
def test_on_a_busy_machine_one_block_is_an_answer(failed: int, counted: int) -> None:
    summary = summary_of(
        [
            window(variant, block, reasons=FAILED if block < failed else DISTURBED)
            for block in range(BLOCKS)
            for variant in VARIANTS
        ]
    )
    tls = tls_of(summary)
    assert (tls.blocks_counted, tls.rough) == (counted, counted > 0)
    assert coverage.answers(tls) == (counted > 0)
    assert (coverage.fault(summary) is None) == (counted > 0)
    assert any("too few valid blocks" in line for line in verdict.caveats(summary)) == (counted < 6)


def test_half_of_the_blocks_valid_leaves_the_disturbed_ones_out() -> None:
    summary = run_of({"tls": 6}, DISTURBED)
    assert not summary.scenes[0].rough
    assert tls_of(summary).blocks_counted == 6
    assert coverage.ROUGH not in report.tables(summary)


def test_what_is_not_finished_or_damaged_is_no_valid_run() -> None:
    windows = [window(variant, block) for block in range(6) for variant in VARIANTS]
    assert coverage.fault(summary_of(windows)) is None
    begun = coverage.fault(summary_of(windows, complete=False))
    assert begun == "the run is not finished: `ztransport bench run --profile quick` resumes it"
    assert coverage.fault(summary_of(windows, cut="line 9 is cut off: run again")) == (
        "line 9 is cut off: run again"
    )


def test_one_disturbed_block_of_six_does_not_cost_the_verdict():
    windows = [
        window(variant, block, reasons=DISTURBED if block == 0 else ())
        for block in range(6)
        for variant in VARIANTS
    ]
    (scene,) = summary_of(windows).scenes
    assert scene.rough
    assert scene.between("tls", "plain", "cpu").is_resolved
