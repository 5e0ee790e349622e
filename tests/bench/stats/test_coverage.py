"""A run's validity depends on its usable blocks, and exit code, notes and tables agree on it."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.bench_results import result_of
from tests.support.bench_runs import WORKLOADS, manifest, window
from ztransport_bench.record import Record, Run
from ztransport_bench.report import verbose
from ztransport_bench.report.text import conditions
from ztransport_bench.stats import coverage, statistics
from ztransport_bench.stats.statistics import Costs, Summary

VARIANTS = ("plain", "plain-twin-1", "tls")
FAILED = ("errors: ConnectionLost 3",)
DISTURBED = ("steal: the host took 30 % of the cores, more than 5.0 %",)
BLOCKS = 12


def summary_of(windows: list[Record], *, complete: bool = True, cut: str | None = None) -> Summary:
    made = manifest(VARIANTS, WORKLOADS[:1]) | {"complete": complete}
    return statistics.summarise(Run(Path("made"), made, windows, cut))


def run_of(invalid: dict[str, int], reasons: tuple[str, ...] = FAILED) -> Summary:
    """Summarise a run in which each variant's first `invalid[variant]` blocks are invalid.

    A block measures every variant once.
    """
    return summary_of(
        [
            window(variant, block, reasons=reasons if block < invalid.get(variant, 0) else ())
            for block in range(BLOCKS)
            for variant in VARIANTS
        ]
    )


def tls_of(summary: Summary) -> Costs:
    found = summary.scenes[0].of("tls")
    assert found is not None
    return found


@pytest.mark.parametrize(
    ("invalid", "counted"), [({}, 12), ({"tls": 6}, 6), ({"tls": 7}, 5), ({"plain": 7}, 5)]
)
def test_a_run_is_valid_only_if_half_of_each_variants_measurements_are_usable(
    invalid: dict[str, int], counted: int
) -> None:
    summary = run_of(invalid)
    tls = tls_of(summary)
    assert (tls.blocks_counted, tls.blocks) == (counted, BLOCKS)
    assert tls.is_thin == (counted < 6)
    assert (coverage.fault(summary) is None) == (counted >= 6)


def test_a_window_disturbed_by_other_load_costs_no_measurement_if_its_repeat_is_valid() -> None:
    windows = [
        window(variant, block, reasons=reasons)
        for block in range(BLOCKS)
        for variant in VARIANTS
        for reasons in ((DISTURBED, DISTURBED, ()) if variant == "tls" and block else ((),))
    ]
    summary = summary_of(windows)
    tls = tls_of(summary)
    assert (tls.valid, tls.invalid_windows) == (12, 22)  # invalid windows outnumber valid ones
    assert tls.blocks_counted == 12
    assert coverage.fault(summary) is None
    assert not any("too few valid" in line for line in conditions.caveats(result_of(summary)))


def test_a_tls_measurement_is_usable_only_if_its_paired_plaintext_window_is_valid_too() -> None:
    windows = [
        window(variant, block, reasons=FAILED if (block % 2 == 0) == (variant == "tls") else ())
        for block in range(BLOCKS)
        for variant in ("plain", "tls")
    ]
    tls = tls_of(summary_of(windows))
    assert (tls.valid, tls.blocks_counted) == (6, 0)
    assert tls.is_thin
    assert not coverage.answers(tls)


def test_measurements_count_without_a_paired_baseline_if_plaintext_was_not_measured() -> None:
    tls = tls_of(summary_of([window("tls", block) for block in range(3)]))
    assert (tls.blocks_counted, tls.blocks) == (3, 3)


def test_error_note_and_table_report_the_same_count_of_usable_measurements() -> None:
    summary = run_of({"tls": 7})
    message = coverage.fault(summary)
    assert message is not None
    assert message.startswith("tls, request-128-x1, open loop: only 5 of 12 blocks count; see the")
    assert "bench doctor" in message
    note = "request-128-x1, open loop: too few valid blocks: tls (5 of 12 blocks count)."
    assert note in conditions.caveats(result_of(summary))
    text = verbose.details(result_of(summary))
    assert f"Note: {note}" in text
    assert next(line for line in text.splitlines() if "| TLS in the process " in line).endswith(
        " 5/12 |"
    )


def test_several_variants_with_too_few_valid_measurements_are_reported_in_one_line() -> None:
    message = coverage.fault(run_of({"plain": 7}))
    assert message is not None
    assert message.startswith(
        "plain, request-128-x1, open loop: only 5 of 12 blocks count and 2 more"
    )
    assert "\n" not in message


@pytest.mark.parametrize(("failed", "counted"), [(0, 12), (11, 1), (12, 0)])
def test_on_a_busy_machine_one_measurement_without_errors_gives_a_result_marked_rough(
    failed: int, counted: int
) -> None:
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
    assert any(
        "too few valid blocks" in line for line in conditions.caveats(result_of(summary))
    ) == (counted < 6)


def test_windows_disturbed_by_other_load_are_left_out_if_half_of_the_measurements_are_valid() -> (
    None
):
    summary = run_of({"tls": 6}, DISTURBED)
    assert not summary.scenes[0].rough
    assert tls_of(summary).blocks_counted == 6
    assert coverage.ROUGH not in verbose.details(result_of(summary))


def test_an_unfinished_or_damaged_record_is_not_a_valid_run() -> None:
    windows = [window(variant, block) for block in range(6) for variant in VARIANTS]
    assert coverage.fault(summary_of(windows)) is None
    begun = coverage.fault(summary_of(windows, complete=False))
    assert begun == "the run is not finished: `ztransport bench run --profile quick` resumes it"
    assert coverage.fault(summary_of(windows, cut="line 9 is cut off: run again")) == (
        "line 9 is cut off: run again"
    )


def test_a_measurement_disturbed_by_other_load_is_used_if_a_comparison_needs_it_to_reach_six():
    windows = [
        window(variant, block, reasons=DISTURBED if block == 0 else ())
        for block in range(6)
        for variant in VARIANTS
    ]
    (scene,) = summary_of(windows).scenes
    assert scene.rough
    assert scene.between("tls", "plain", "cpu").is_resolved
