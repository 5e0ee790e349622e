"""Confidence intervals: their coverage, the generation as sampling unit, and verdicts."""

import math
import random

import pytest

from ztransport_bench.record.histograms import Histogram, merged
from ztransport_bench.stats import intervals
from ztransport_bench.stats.intervals import DIFFERENCE, INCONCLUSIVE, TIE, Estimate, Round


def drawn(source, truth, generations, *, rounds=20, between=0.03, within=0.1):
    """Draw log-normal values around `truth`.

    A generation is one start of the server processes. All its rounds share a random offset.
    """
    offsets = [source.gauss(0, between) for _ in range(generations)]
    return {
        Round(block, block, number): truth * math.exp(offset + source.gauss(0, within))
        for block, offset in enumerate(offsets)
        for number in range(rounds)
    }


@pytest.mark.parametrize("generations", [2, 4, 12])
def test_a_confidence_interval_has_95_percent_coverage_despite_correlated_samples(generations):
    found = [intervals.level(drawn(random.Random(seed), 3, generations)) for seed in range(400)]
    assert 368 <= sum(one.low <= 3 <= one.high for one in found) <= 392


def test_the_confidence_interval_is_students_t_over_one_mean_per_server_start():
    values = {Round(n, n): math.exp(log) for n, log in enumerate([0.1, -0.1] * 6)}
    found = intervals.level(values)
    assert found.median == pytest.approx(1)
    assert math.log(found.high) == pytest.approx(2.201 * 0.1 / math.sqrt(11), rel=1e-3)


def test_more_samples_from_the_same_server_starts_do_not_narrow_the_confidence_interval():
    few, many = (
        intervals.level({Round(n, n, r): 1.0 + n for n in range(6) for r in range(rounds)})
        for rounds in (1, 100)
    )
    assert (many.low, many.high) == pytest.approx((few.low, few.high))


def test_the_interval_of_a_ratio_of_separate_runs_has_95_percent_coverage():
    covered = 0
    for seed in range(300):
        source = random.Random(seed)
        b, a = (intervals.level(drawn(source, *one)) for one in ((0.85, 6), (1.0, 12)))
        found = intervals.quotient(b, a)
        covered += found.low <= 0.85 <= found.high
    assert 276 <= covered <= 296


def test_a_three_percent_difference_is_detected_and_false_positives_are_rare():
    def claims(truth):
        noise = {"between": 0.01, "within": 0.08}
        sources = map(random.Random, range(200))
        pairs = (
            [intervals.level(drawn(one, t, 12, **noise)) for t in (truth, 1)] for one in sources
        )
        return sum(intervals.finding(*pair) == DIFFERENCE for pair in pairs)

    assert claims(0.97) >= 190
    assert claims(1.0) <= 10


@pytest.mark.parametrize(
    ("estimate", "control", "finding"),
    [
        ((0.97, 0.96, 0.98), None, DIFFERENCE),
        ((0.97, 0.96, 0.98), (1.04, 1.0, 1.08), TIE),
        ((0.995, 0.992, 0.998), None, TIE),
        ((1.0, 0.95, 1.05), None, TIE),
        ((1.0, 0.949, 1.05), None, INCONCLUSIVE),
        ((1.0, 0.95, 1.051), None, INCONCLUSIVE),
        ((0.74, 0.53, 1.03), None, INCONCLUSIVE),
        ((0.9, 0.88, 0.92), (0.85, 0.7, 1.0), INCONCLUSIVE),
    ],
)
def test_a_tie_is_reported_only_if_the_whole_confidence_interval_is_within_five_percent(
    estimate, control, finding
):
    noise = control and Estimate(*control, 12, 12)
    assert intervals.finding(Estimate(*estimate, 12, 12), noise) == finding


@pytest.mark.parametrize(
    ("blocks", "generations", "verdict"),
    [(5, 5, "too few blocks"), (6, 1, "too few blocks"), (6, 2, "resolved"), (7, 7, "resolved")],
)
def test_a_verdict_needs_six_measurements_from_at_least_two_server_starts(
    blocks, generations, verdict
):
    assert intervals.verdict(Estimate(2.0, 1.9, 2.1, blocks, generations)) == verdict


def test_a_stall_in_one_of_twelve_server_runs_shows_in_p99_and_widens_its_interval():
    calm = [Histogram.of(range(100_000, 200_000, 100))] * 12
    stalled = [merged([Histogram.of([50_000_000] * 200), calm[0]]), *calm[1:]]
    steady, unsure = (
        intervals.percentiles(one, [0.99], 12, seed=7)[0.99].estimate() for one in (calm, stalled)
    )
    assert (steady.low, steady.high) == pytest.approx((199, 199), rel=0.01)
    assert unsure.median == pytest.approx(50_000, rel=0.01)
    assert unsure.low < 200
