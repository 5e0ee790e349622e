"""The benchmark's self-test: it must measure known costs and reject faulty measurements."""

import os

import pytest

from tests.stress.known_answers import burner, burning, planted, reaching, refusing, waiting
from tests.support.tree import ROOT
from ztransport_bench.cli import doctor


@pytest.fixture(autouse=True)
def machine_noise(checks, scale):
    """Report the conditions that would spoil a measurement, to help explain a failure."""
    if not scale.is_full:
        return
    if problems := [one for one in doctor.examine() if one.level == doctor.SPOILS]:
        checks.note(doctor.text(problems))


@pytest.fixture(autouse=True)
def servers_find_the_tests(monkeypatch):
    """Let the benchmark's servers import `burner`, and restore the variables that the tests set."""
    monkeypatch.setenv("PYTHONPATH", str(ROOT), prepend=os.pathsep)
    monkeypatch.setenv(burner.VARIABLE, "0")
    monkeypatch.setenv(planted.VARIABLE, "=0")


@pytest.mark.part("stopped")
def test_the_benchmarks_p99_latency_for_a_frozen_server_matches_the_calculated_value(checks):
    checks.add(*waiting.stopped())


@pytest.mark.part("slowed")
def test_an_added_network_delay_shows_in_the_benchmarks_median_latency(checks, scale):
    checks.add(*waiting.slowed(scale))


@pytest.mark.part("burned")
def test_the_benchmark_detects_5_percent_more_cpu_but_finds_identical_brokers_equal(checks, scale):
    checks.add(*burning.burned(scale))


@pytest.mark.part("planted")
def test_the_benchmark_reports_a_slower_handler_only_if_work_was_added_to_the_handler(
    checks, scale
):
    checks.add(*planted.planted(scale))


@pytest.mark.part("gated")
def test_bench_compare_fails_a_slower_handler_and_passes_an_unchanged_handler(checks, scale):
    checks.add(*planted.gated(scale))


@pytest.mark.part("starved")
def test_the_benchmark_marks_a_measurement_invalid_if_its_load_generator_lacks_cpu(checks):
    checks.add(*refusing.starved())


@pytest.mark.part("mismatched")
def test_the_benchmark_refuses_to_compare_a_proxy_that_uses_another_cipher_suite(checks):
    checks.add(*refusing.mismatched())


@pytest.mark.part("killed")
def test_killing_a_benchmarked_process_invalidates_only_the_measurement_in_progress(checks, scale):
    checks.add(*refusing.killed(scale))


@pytest.mark.part("generator")
def test_a_throughput_that_the_load_generator_limits_is_reported_as_such(checks, scale):
    checks.add(*reaching.generator(scale))
