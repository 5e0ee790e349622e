"""The long window that ends a run, and shows the pauses that short windows hide."""

import math
import subprocess
import sys
from types import SimpleNamespace

import pytest

from ztransport_bench.job import Job
from ztransport_bench.plan.planning import profile_of
from ztransport_bench.plan.settings import Settings
from ztransport_bench.pytest_plugin import Cell, Cost
from ztransport_bench.run import calibration

PAUSING_TEST = """
import itertools, time, pytest

def handle(message, calls=itertools.count(1)):
    if next(calls) % 1_000 == 0:
        time.sleep(0.3)
    return b""

@pytest.mark.ztransport_benchmark(
    handler=handle, rate=[900, 1_000], variant=["plain", "tls"], in_flight=1, blocks=1, seconds=4
)
def test_p99_shows_the_pause(ztransport_cost):
    assert ztransport_cost.p99_us >= ztransport_cost.figures["open_unbroken_p99_us"] > 200_000
    assert ztransport_cost.figures["open_unbroken_slowest_us"] > 299_000
    if ztransport_cost.cell.variant == "tls":
        assert "open_added_p50_us_interval" in ztransport_cost.figures
"""


@pytest.mark.parametrize(
    ("given", "is_checked"),
    [
        ({}, False),
        ({"rate": 500}, False),
        ({"p99": "5ms"}, True),
        ({"handler": lambda _: b""}, True),
    ],
)
def test_only_a_handler_or_a_budget_gets_sustained_load(given, is_checked):
    assert profile_of(Settings(**given)).checks_tail == is_checked


@pytest.mark.parametrize(
    ("rate", "given", "seconds"),
    [
        (500, {}, 20),
        (500, {"blocks": 1}, 20),
        (50, {}, 24),
        (2e6, {}, 8),
        (500, {"seconds": 0.8, "blocks": 2}, 1),
        (500, {"seconds": 5}, 20),
        (500, {"seconds": 120}, 75),
    ],
)
def test_sustained_load_lasts_20_seconds_unless_the_user_or_the_rate_needs_another_time(
    rate, given, seconds
):
    profile = profile_of(Settings(rate=rate, **given))
    assert calibration.sustained_window_s(profile, rate) == pytest.approx(seconds)


def test_the_seconds_that_the_user_gave_stay_in_one_window():
    found = calibration.Calibration(1e-4, {}, False, 0, least_rate=1e5)
    profile = profile_of(Settings(rate=500, seconds=4.8))
    assert calibration.open_windows(profile, "custom", 500, found) == (pytest.approx(3), 1)


@pytest.mark.parametrize(
    ("count", "lost", "sustained_us", "p99_us"),
    [
        (1_000, 0, 7, 7),
        (999, 0, 7, 9),
        (999, 0, 900, 900),
        (1_980, 20, 7, 7),
        (1_979, 21, 7, math.inf),
    ],
)
def test_the_fixtures_p99_is_not_lowered_by_few_samples_or_lost_requests(
    count, lost, sustained_us, p99_us
):
    costs = SimpleNamespace(sustained=SimpleNamespace(count=count, lost=lost, p99_us=sustained_us))
    assert (
        Cost(Cell("custom", "tls"), {"open": costs}, {"open_response_p99_us": 9}).p99_us == p99_us
    )


@pytest.mark.slow
def test_a_run_that_is_interrupted_before_its_sustained_load_resumes_with_it(tmp_path):
    def interrupt(line):
        if line.startswith("watching"):
            raise KeyboardInterrupt

    short = {"blocks": 1, "seconds": 0.2, "in_flight": 4, "directory": tmp_path}
    settings = Settings(pattern="cluster", variant="tls", rate=500, p99="1s", **short)
    with pytest.raises(KeyboardInterrupt):
        Job(settings, "run").run(interrupt)
    *earlier, last = Job(settings, "run").run(lambda _: None).windows
    assert {(one["generation"], "unbroken" in one) for one in earlier} == {(0, False)}
    assert (last["unbroken"], last["variant"], last["rate_asked"]) == (True, "tls", 500)
    assert last["count"] == last["sent"] > 0


@pytest.mark.slow
def test_the_fixture_sees_a_pause_in_every_tested_variant(tmp_path):
    (tmp_path / "test_own.py").write_text(PAUSING_TEST)
    command = [sys.executable, "-m", "pytest", "-pztransport_bench.pytest_plugin", "--benchmark"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert "2 passed" in done.stdout, done.stdout


@pytest.mark.parametrize(("rate", "is_checked"), [(500, True), ((), False)])
def test_a_tests_variants_get_sustained_load_and_normal_priority_at_its_rate(rate, is_checked):
    job = Job(Settings(size=128, rate=rate), "pytest")
    job.sustain([("custom", "tls")])
    assert (job.profile.checks_tail, job.profile.may_raise_priority) == (is_checked, not is_checked)
