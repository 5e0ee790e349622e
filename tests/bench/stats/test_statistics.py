"""The statistics detect injected effects, avoid false positives, and give honest intervals."""

from __future__ import annotations

import json
import math
import random
from collections.abc import Mapping
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from comparisons import bootstrap
from tests.support.bench_results import result_of
from tests.support.bench_runs import COSTS, WORKLOADS, manifest, window, write_run
from ztransport_bench.host.processes import BenchError
from ztransport_bench.record import Run, RunDirectory, histograms, open_run
from ztransport_bench.record.histograms import Histogram
from ztransport_bench.report import answer, json_document
from ztransport_bench.report.text import conditions
from ztransport_bench.result import evaluate
from ztransport_bench.stats import statistics
from ztransport_bench.stats.statistics import Summary

SPEEDS = st.floats(min_value=0.01, max_value=1e6)
BLOCKS = st.dictionaries(st.integers(0, 40), SPEEDS, min_size=1, max_size=30)
SEEDS = st.integers(0, 2**32 - 1)


@given(BLOCKS, BLOCKS, SEEDS)
@settings(max_examples=50, deadline=None)
def test_a_bootstrap_interval_contains_its_median_and_lies_within_the_observed_ratios(
    over: dict[int, float], base: dict[int, float], seed: int
) -> None:
    found = bootstrap.ratio(over, base, seed)
    shared = over.keys() & base.keys()
    if found is None:
        assert not shared
        return
    ratios = [over[block] / base[block] for block in shared]
    slack = 1 + 1e-9
    assert found.blocks == len(shared)
    assert min(ratios) / slack <= found.low <= found.median * slack
    assert found.median / slack <= found.high <= max(ratios) * slack


@given(BLOCKS, BLOCKS, SEEDS, st.floats(min_value=0.1, max_value=10))
@settings(max_examples=50, deadline=None)
def test_a_ratio_estimate_is_consistent_under_scaling_reordering_and_inversion(
    over: dict[int, float], base: dict[int, float], seed: int, unit: float
) -> None:
    found = bootstrap.ratio(over, base, seed)
    if found is None:
        return
    scaled = bootstrap.ratio({b: v * unit for b, v in over.items()}, base, seed)
    backwards = bootstrap.ratio(dict(reversed(over.items())), base, seed)
    turned = bootstrap.ratio(base, over, seed)
    assert backwards == found
    assert scaled is not None
    assert turned is not None
    assert scaled.median == pytest.approx(found.median * unit)
    assert 1 / turned.median == pytest.approx(found.median)
    assert 1 / turned.high == pytest.approx(found.low, rel=0.2)


@given(BLOCKS, st.floats(min_value=0.1, max_value=10), SEEDS)
@settings(max_examples=50, deadline=None)
def test_the_machines_speed_cancels_out_of_a_paired_ratio(
    speeds: dict[int, float], factor: float, seed: int
) -> None:
    found = bootstrap.ratio({b: v * factor for b, v in speeds.items()}, speeds, seed)
    assert found is not None
    assert found.low == pytest.approx(factor)
    assert found.high == pytest.approx(factor)


def test_a_bootstrap_interval_depends_only_on_its_data_and_seed() -> None:
    source = random.Random(3)
    over, base = ({b: source.uniform(1, 2) for b in range(12)} for _ in range(2))
    first = bootstrap.ratio(over, base, 7)
    for size in (6, 20):
        bootstrap.level({block: 1.0 + block for block in range(size)}, 7)
    assert bootstrap.ratio(over, base, 7) == first


def in_one_scene(seed: int, factors: Mapping[str, float], noise: float, blocks: int) -> Summary:
    """Summarise a synthetic run in which each variant's CPU cost is scaled by its factor."""
    source, windows = random.Random(seed), []
    for block in range(blocks):
        pace = math.exp(source.gauss(0, 0.2))
        for variant, factor in factors.items():
            cost = factor * pace * math.exp(source.gauss(0, noise))
            windows.append(window(variant, block, costs={"generator": cost, "broker": 3 * cost}))
    return statistics.summarise(Run(Path("made"), manifest(factors, seed=seed), windows))


@pytest.mark.slow
def test_an_injected_five_percent_cost_is_detected_and_identical_variants_rarely_differ() -> None:
    controls = {"plain": 1.0, "plain-twin-1": 1.0, "plain-twin-2": 1.0}
    found, false_positives = 0, 0
    for seed in range(40):
        scene = in_one_scene(seed, {**controls, "tls": 1.05}, noise=0.015, blocks=12).scenes[0]
        found += scene.find(statistics.CRYPTO, statistics.CPU)[0].is_resolved
        false_positives += scene.find(statistics.SECOND_CONTROL, statistics.CPU)[0].is_resolved
    assert found == 40
    assert false_positives <= 3


@pytest.mark.slow
def test_bootstrap_intervals_cover_the_true_ratio_in_at_least_90_percent_of_runs() -> None:
    held = 0
    for seed in range(200):
        source = random.Random(seed)
        base = {b: math.exp(source.gauss(0, 0.1)) for b in range(12)}
        over = {b: v * 1.3 * math.exp(source.gauss(0, 0.05)) for b, v in base.items()}
        found = bootstrap.ratio(over, base, seed)
        assert found is not None
        held += found.low <= 1.3 <= found.high
    assert held >= 180, f"{held} of 200 seeds"


def test_the_cost_of_a_proxy_is_separated_into_hop_and_encryption(tmp_path: Path) -> None:
    path = write_run(tmp_path / "run", noise=0.0, workloads=WORKLOADS[:1])
    scene = statistics.summarise(open_run(path)).scenes[0]
    whole = {name: sum(roles.values()) for name, roles in COSTS.items()}
    expected = {
        ("hop", "proxy-plain:nginx", "plain"),
        ("hop", "proxy-plain:haproxy", "plain"),
        ("crypto", "tls", "plain"),
        ("crypto", "mtls", "plain"),
        ("proxied crypto", "proxy-tls:nginx", "proxy-plain:nginx"),
        ("proxied crypto", "proxy-tls:haproxy", "proxy-plain:haproxy"),
        ("headline", "proxy-tls:nginx", "tls"),
        ("headline", "proxy-tls:haproxy", "tls"),
    }
    found: dict[tuple[str, str, str], float] = {}
    for kind in ("hop", "crypto", "proxied crypto", "headline"):
        found |= {(kind, o.over, o.base): o.ratio.median for o in scene.find(kind, "cpu")}
    assert set(found) == expected
    for (kind, over, base), ratio in found.items():
        assert ratio == pytest.approx(whole[over] / whole[base]), kind
    hop = found["hop", "proxy-plain:nginx", "plain"]
    proxied = found["proxied crypto", "proxy-tls:nginx", "proxy-plain:nginx"]
    headline = found["headline", "proxy-tls:nginx", "tls"]
    assert hop * proxied == pytest.approx(headline * found["crypto", "tls", "plain"])


def test_cpu_cost_is_reported_per_process_role_and_the_roles_add_up_to_the_total(
    tmp_path: Path,
) -> None:
    path = write_run(tmp_path / "run", noise=0.0, blocks=6, workloads=WORKLOADS[:1])
    costs = statistics.summarise(open_run(path)).scenes[0].of("proxy-tls:nginx")
    assert costs is not None
    assert costs.cpu_us is not None
    assert set(costs.role_cpu_us) == {"generator", "server_proxy", "broker"}
    assert sum(costs.role_cpu_us.values()) == pytest.approx(costs.cpu_us.median)


def test_invalid_windows_are_counted_with_their_reason_and_left_out() -> None:
    good = [window(v, b) for b in range(6) for v in ("plain", "plain-twin-1", "tls")]
    starved = window("tls", 6, costs={"generator": 900.0}, reasons=["generator-bound: p99 2.1 ms"])
    dead = window("tls", 7, count=0, reasons=["role died: broker", "errors: 3 of 4"])
    run = Run(Path("made"), manifest(), [*good, starved, dead])
    summary = statistics.summarise(run)
    tls = summary.scenes[0].of("tls")
    assert tls is not None
    assert tls.cpu_us is not None
    assert (tls.valid, tls.invalid_windows) == (6, 2)
    assert tls.invalid == {"generator-bound": 1, "role died": 1, "errors": 1}
    assert tls.cpu_us.high == pytest.approx(4.6)
    assert (summary.windows, summary.invalid) == (20, 2)
    assert any(
        "2 of 20 windows are invalid: left out" in line
        for line in conditions.caveats(result_of(summary))
    )


def test_a_repeated_measurement_window_counts_only_once_in_a_ratio() -> None:
    windows = [window(v, b) for b in range(6) for v in ("plain", "plain-twin-1", "tls")]
    windows.append(window("tls", 5, costs={"generator": 1.2, "broker": 3.4}))
    scene = statistics.summarise(Run(Path("made"), manifest(), windows)).scenes[0]
    crypto = scene.find("crypto", "cpu")[0]
    assert crypto.ratio.blocks == 6
    assert crypto.ratio.median == pytest.approx(4.6 / 4.0)


@pytest.mark.parametrize(
    ("share", "least"), [(0.5, 20), (0.9, 100), (0.99, 1_000), (0.999, 10_000), (0.9999, 100_000)]
)
def test_a_percentile_needs_ten_samples_beyond_it(share: float, least: int) -> None:
    few = Histogram.of([1_000] * (least - 1))
    assert histograms.percentile_us(few, share) is None
    enough = histograms.merged([few, Histogram.of([1_000])])
    assert histograms.percentile_us(enough, share) == pytest.approx(1.0, rel=0.002)


def test_percentiles_come_from_all_valid_windows_together() -> None:
    windows = [window("plain", b, latencies_ns=[1_000 * (b + 1)] * 600) for b in range(2)]
    windows.append(window("plain", 2, latencies_ns=[9_000_000] * 600, reasons=["errors: 1"]))
    scene = statistics.summarise(Run(Path("made"), manifest(), windows)).scenes[0]
    response = scene.costs[0].response_us
    assert response[0.5] == pytest.approx(1.0, rel=0.002)
    assert response[0.99] == pytest.approx(2.0, rel=0.002)
    assert response[0.999] is None


def test_a_corrupt_histogram_gives_a_one_line_error(tmp_path: Path) -> None:
    run = RunDirectory.create(tmp_path / "run", manifest())
    one = window("tls")
    run.append({**one, "histograms": {**one["histograms"], "response": "bm90aGluZw=="}})
    pattern = (
        r"^the response histogram of block 0, tls, [^\n]* cannot be read[^\n]*: restore the record$"
    )
    with pytest.raises(BenchError, match=pattern):
        statistics.summarise(open_run(run.path))


def test_a_summary_serialises_to_json_without_nan(tmp_path: Path) -> None:
    path = write_run(tmp_path / "run", blocks=6, samples=200, workloads=WORKLOADS[:1])
    found = json_document.of(evaluate(open_run(path)))
    assert json.loads(json.dumps(found, allow_nan=False))["scenes"][0]["load"] == "open"


def test_an_empty_run_has_no_results_and_compares_nothing(tmp_path: Path) -> None:
    run = RunDirectory.create(tmp_path / "run", manifest())
    summary = statistics.summarise(open_run(run.path))
    assert summary.scenes == []
    assert (
        " ".join(answer.of(result_of(summary)).sentences)
        == "This run does not compare encryption with plaintext."
    )


def scene_of(windows, **scenario):
    made = manifest(dict.fromkeys(one["variant"] for one in windows), WORKLOADS[:1])
    made["scenario"] |= scenario
    return statistics.summarise(Run(Path("made"), made, windows)).scenes[0]


def test_printed_rates_divide_to_the_printed_ratio_even_if_some_windows_are_lost():
    source = random.Random(1)
    windows = [
        window(name, block, load="closed", count=source.randrange(400_000, 900_000))
        for block in range(12)
        for name in ("plain", "tls")
    ]
    scene = scene_of(windows[3:])
    plain, tls = (scene.of(name).throughput.median for name in ("plain", "tls"))
    assert tls / plain == pytest.approx(scene.between("tls", "plain", "throughput").ratio.median)


def test_the_machine_speed_reference_is_not_listed_among_the_benchmark_variants():
    windows = [window(name, 0, load="closed") for name in ("plain", "reference")]
    assert [one.variant for one in scene_of(windows).costs] == ["plain"]


CALIBRATED = {"latency_s": 0.001, "in_flight": {}, "is_plateau": False, "blocked_s": 0.0}


@pytest.mark.parametrize(
    ("cores", "facts", "limit"),
    [
        ({"generator": 0.5, "broker": 0.95}, {}, "server"),
        ({"generator": 0.95, "broker": 0.5}, {}, "load generator"),
        ({"generator": 0.98, "broker": 1.0}, {}, "server+load generator"),
        ({"generator": 0.9, "broker": 1.0}, {}, "server"),
        ({"generator": 0.2, "broker": 0.2, "server_proxy": 0.75}, {}, "proxy"),
        ({"generator": 0.2, "broker": 0.5, "server_proxy": 0.45}, {}, "server+proxy"),
        ({"generator": 0.2, "broker": 0.6, "server_proxy": 0.95}, {}, "proxy"),
        ({"generator": 0.5, "broker": 0.65}, {}, "in flight"),
        ({"generator": 0.5, "broker": 0.65}, {"is_plateau": True}, "server"),
        ({"generator": 0.1, "broker": 0.1}, {"is_plateau": True}, "in flight"),
        ({"generator": 0.1, "broker": 0.1}, {"blocked_s": 17e-6}, "server"),
    ],
)
def test_a_closed_loop_result_names_the_bottleneck_that_limited_its_throughput(cores, facts, limit):
    costs = {role: 20 * share for role, share in cores.items()}  # µs per message at 50,000/s
    calibration = {WORKLOADS[0]: CALIBRATED | facts}
    scene = scene_of([window(costs=costs, load="closed")], calibration=calibration)
    assert scene.costs[0].limited_by == limit


def test_waiting_for_the_last_replies_over_a_slow_network_does_not_lower_the_reported_rate():
    distant = window(latencies_ns=[200_000_000]) | {"seconds": 1.2, "seconds_asked": 1.0}
    (costs,) = scene_of([distant]).costs
    assert costs.throughput.median == pytest.approx(50_000, rel=0.001)
    assert not costs.is_overloaded


@pytest.mark.parametrize(
    ("latencies_ms", "rate", "is_overloaded"),
    [([1] * 997 + [600] * 3, 50_000, False), ([n / 2 for n in range(1, 1_001)], 33_333, True)],
    ids=["rare slow calls", "backlog"],
)
def test_a_late_end_is_overload_only_if_the_latency_shows_a_backlog(
    latencies_ms, rate, is_overloaded
):
    late = window(latencies_ns=[round(1e6 * one) for one in latencies_ms])
    (costs,) = scene_of([late | {"seconds": 1.5, "seconds_asked": 1.0}]).costs
    assert costs.throughput.median == pytest.approx(rate, rel=0.002)
    assert costs.is_overloaded == is_overloaded
