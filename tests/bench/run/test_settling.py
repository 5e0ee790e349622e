"""The server of a command is warmed at full load, but only if its CPU time falls with use."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from tests.support.bench_runs import window
from ztransport_bench.job import Job
from ztransport_bench.plan.settings import Settings
from ztransport_bench.record.window import Window
from ztransport_bench.run import duration_plan, settling
from ztransport_bench.run.calibration import Calibration
from ztransport_bench.run.schedule import Schedule
from ztransport_bench.run.settling import LEVEL_S, LIMIT_S_MAX, PROBE_S, Settling

COMPILED_AT = 3_000
CLOCK = SimpleNamespace(now=0.0, monotonic=lambda: CLOCK.now)


@pytest.fixture(autouse=True)
def virtual_time(monkeypatch):
    CLOCK.now = 0.0
    monkeypatch.setattr(settling, "time", CLOCK)


def compiling(served):
    return 250 if served < COMPILED_AT else 50


class Process:
    """Fills its core. `cost` gives a request's CPU µs from the number of earlier requests."""

    def __init__(self, cost, **facts):
        self.cost, self.facts = cost, facts
        self.served = self.probes = 0

    def flood(self):
        us = self.cost(self.served)
        count = round(1e6 * PROBE_S / us)
        self.served += count
        self.probes += 1
        CLOCK.now += 1.1 * PROBE_S
        line = window(load="closed", count=count, costs={"broker": us})
        return [Window.of(line | {"seconds": PROBE_S} | self.facts)]


def in_tiers(served):
    """Tomcat's TLS, which is level between its two compilers."""
    steps = [(100, 9_000), (600, 3_000), (8_500, 1_500), (14_000, 1_000), (16_500, 600)]
    return next((us for end, us in steps if served < end), 370)


def find(flood, seconds_max=LIMIT_S_MAX):
    return settling.find(flood, seconds_max)


@pytest.mark.parametrize(
    ("cost", "cold"),
    [
        (compiling, COMPILED_AT),
        (lambda served: max(50, 300 - served / 10), 2_500),
        (lambda served: 500 if served < 6_000 else 100, 6_000),
        (lambda served: 5_000 if served < 100 else 1_000, 100),
        (in_tiers, 16_500),
    ],
)
def test_a_new_process_gets_the_requests_after_which_the_first_was_warm(cost, cold):
    found = find(Process(cost).flood)
    assert found.is_settled
    later = Process(cost)
    assert settling.warm(later.flood, found, LIMIT_S_MAX)
    assert cold <= later.served <= 3 * cold


@pytest.mark.parametrize("seconds_max", [15, 20, 25])
def test_a_level_stretch_between_two_compilers_does_not_pass_for_settled(seconds_max):
    assert not find(Process(in_tiers).flood, seconds_max).is_settled


@pytest.mark.parametrize(("us", "probes"), [(10, 6), (200, 20), (10_000, 51)])
def test_a_server_with_a_level_cost_gets_no_flood_before_its_rate(us, probes):
    process = Process(lambda _: us)
    assert find(process.flood) == Settling(0, is_settled=True)
    assert process.probes == probes


def test_a_cost_that_keeps_falling_ends_at_the_limit_and_later_warm_ups_are_short():
    def falling(served):
        return 30_000 / (100 + served) ** 0.4

    process, later = Process(falling), Process(falling)
    found = find(process.flood, 20)
    assert not found.is_settled
    assert 15 < process.probes * PROBE_S <= 20
    settling.warm(later.flood, found, 20)
    assert later.probes * PROBE_S <= LEVEL_S


@pytest.mark.parametrize("facts", [{"rejected": 5}, {"errors": {"Timeout": 1}}])
def test_a_server_that_refuses_full_load_is_not_flooded_again(facts):
    process = Process(compiling, **facts)
    assert find(process.flood) == Settling(0, is_settled=False)
    assert process.probes == 1


def test_both_sides_get_the_warm_up_of_the_colder_one():
    level, cold = Process(lambda _: 200), Process(compiling)
    assert find(lambda: [*level.flood(), *cold.flood()]).requests > COMPILED_AT


def test_a_busy_machine_or_another_cold_command_gives_a_cold_start_more_time_to_show():
    def cost(served):
        return 2_000 if served < COMPILED_AT else 500

    assert find(Process(cost).flood) == Settling()
    assert find(Process(cost, foreign_share=0.5).flood).requests >= COMPILED_AT
    assert settling.find(Process(cost).flood, 60, is_likely_cold=True).requests >= COMPILED_AT


@pytest.mark.parametrize("early", [(1_000, 200), (500, 60)], ids=["slower machine", "cheaper load"])
def test_a_cost_that_falls_only_in_microseconds_or_only_relatively_is_no_cold_start(early):
    def flood():
        server_us, load_us = early if CLOCK.now < 1.5 else (500, 100)
        CLOCK.now += PROBE_S
        costs = {"broker": server_us, "generator": load_us}
        line = window(load="closed", count=round(1e6 * PROBE_S / server_us), costs=costs)
        return [Window.of(line | {"seconds": PROBE_S})]

    assert find(flood) == Settling()


def test_a_load_that_costs_more_while_it_waits_does_not_hide_a_compiler():
    served = 0

    def flood():
        nonlocal served
        us = next((us for end, us in [(2_000, 600), (40_000, 120)] if served < end), 40)
        served += (count := round(1e6 * PROBE_S / us))
        CLOCK.now += PROBE_S
        costs = {"broker": us, "generator": us / 3 if served > 2_000 else us / 6}
        pause = {"seconds": 0.02, "cpu_s": 0.02 * (served < 40_000)}
        line = window(load="closed", count=count, costs=costs)
        return [Window.of(line | {"seconds": PROBE_S, "between": pause})]

    assert find(flood).requests > 40_000


def test_a_level_cost_has_not_settled_while_the_server_works_in_the_pauses():
    process = Process(lambda served: 900 if served < 20_000 else 150)

    def flood():
        process.facts["between"] = {"seconds": 0.02, "cpu_s": 0.02 * (process.served < 20_000)}
        return process.flood()

    found = find(flood)
    assert (found.requests > 20_000, found.is_settled) == (True, True)


def test_a_server_that_always_works_in_the_background_needs_no_warm_up():
    process = Process(lambda _: 900, between={"seconds": 0.02, "cpu_s": 0.02})
    assert find(process.flood) == Settling()
    assert process.probes * PROBE_S == pytest.approx(settling.BUSY_LEVEL_S, abs=1)


def test_a_command_that_seems_warm_gets_the_shortest_warm_up_of_the_others():
    found = {"plain": Settling(), "tls": Settling(900), "mtls": Settling(2_000)}
    assert settling.levelled(found) == found | {"plain": Settling(900)}


def test_a_warm_up_that_is_cut_short_says_so():
    process = Process(compiling)
    assert not settling.warm(process.flood, Settling(2 * COMPILED_AT), 0.3)
    assert process.probes == 3


@pytest.mark.parametrize(("warming_s", "generations"), [(0, 0), (10, 0), (20, 6), (200, 3)])
def test_long_warm_ups_get_fewer_restarts(warming_s, generations):
    profile = Job(Settings(command="serve {port}", method="/"), "run").profile
    assert settling.generations(profile, warming_s) == generations


@pytest.mark.parametrize(("duration_s", "warming_s"), [(10, 12), (60, 20), (600, 200)])
def test_the_warm_ups_get_a_third_of_the_duration_if_a_verdict_leaves_that(duration_s, warming_s):
    profile = Job(Settings(handler="json:dumps", variant="plain,tls"), "run").profile
    processes = 2 * (1 + duration_plan.GENERATIONS_MIN)
    profile = replace(profile, duration_s=duration_s)
    limit_s = settling.limit_s(profile, duration_plan.warming_s(profile), 2)
    assert processes * limit_s == pytest.approx(warming_s)


@pytest.mark.parametrize(("left_s", "warming_s"), [(55, 5), (15, 0)])
def test_a_late_run_gives_up_its_warm_ups_rather_than_its_duration(left_s, warming_s):
    settings = Settings(handler="json:dumps", variant="plain,tls", rate=200, duration=60)
    found = {"custom": Calibration(2e-4, {}, False, 0.0, least_rate=5_000)}
    schedule = Schedule(Job(settings, "run").profile.resolved({}), found, {"custom": [200]}, 1)
    assert duration_plan.warming_left_s(schedule, left_s, 1.0) == pytest.approx(warming_s)
