"""The benchmark's self-test: it reports what was planted, and rejects spoiled measurements."""

import pytest

from tests.known_answers import burning, planted, reaching, refusing, waiting
from ztransport_bench.diagnostics import doctor

pytestmark = pytest.mark.stress


@pytest.fixture(autouse=True)
def machine_noise(checks):
    """Report the conditions that would spoil a measurement, to help explain a failure."""
    if problems := [one for one in doctor.examine() if one.level == doctor.SPOILS]:
        checks.note(doctor.text(problems))


@pytest.mark.part("stopped")
def test_a_frozen_server_shows_in_the_response_time_as_theory_predicts(checks):
    checks.add(*waiting.stopped())


@pytest.mark.part("slowed")
def test_an_added_network_delay_shows_in_the_median_latency(checks):
    checks.add(*waiting.slowed())


@pytest.mark.part("burned")
def test_five_percent_more_cpu_is_detected_and_an_identical_broker_is_not(checks):
    checks.add(*burning.burned())


@pytest.mark.part("planted")
def test_a_cost_planted_in_the_handler_is_detected_and_none_is_invented(checks):
    checks.add(*planted.planted())


@pytest.mark.part("gated")
def test_bench_compare_fails_a_slower_handler_and_passes_the_same_one(checks):
    checks.add(*planted.gated())


@pytest.mark.part("starved")
def test_a_window_with_a_starved_load_generator_is_invalid(checks):
    checks.add(*refusing.starved())


@pytest.mark.part("mismatched")
def test_a_proxy_with_another_cipher_suite_is_refused(checks):
    checks.add(*refusing.mismatched())


@pytest.mark.part("killed")
def test_a_killed_process_invalidates_only_its_own_window(checks):
    checks.add(*refusing.killed())


@pytest.mark.part("generator")
def test_the_load_generator_is_three_times_as_fast_as_the_broker(checks):
    checks.add(*reaching.generator())


@pytest.mark.part("gateway")
def test_a_call_through_the_gateway_costs_at_most_2_2_times_a_direct_one(checks):
    checks.add(*reaching.gateway())


@pytest.mark.part("publishing")
def test_the_broker_publishes_250_000_messages_a_second_over_tls(checks):
    checks.add(*reaching.publishing())
