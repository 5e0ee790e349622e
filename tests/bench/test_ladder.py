"""`--rate auto`: the rates that it chooses, and the variants that get them."""

from collections import Counter
from types import SimpleNamespace

import pytest

from ztransport_bench import measure
from ztransport_bench.analysis import statistics
from ztransport_bench.host.errors import BenchError
from ztransport_bench.plan.settings import RATE_MAX, Settings, profile_of
from ztransport_bench.run import ladder, manifest
from ztransport_bench.run.calibration import Calibration, Calibrator
from ztransport_bench.run.hosts import Hosts
from ztransport_bench.run.schedule import Schedule

MESH = "proxy-sidecars:relay"
FOUND = Calibration(0.0005, {}, True, 0.0, least_rate=5_000)


def windows_of(capacities):
    """Count the windows by variant and rate, for model servers that carry their `capacities`."""

    def offer(asked):
        most, count = capacities[asked.variant.name], asked.rate * asked.seconds
        said = {"completed": most and count, "seconds": count / min(asked.rate, most or 1)}
        return SimpleNamespace(measured=SimpleNamespace(said=said | {"errors": {}}))

    profile = profile_of(Settings(pattern="cluster", rate="auto", variant=[*capacities]))
    calibrator = Calibrator(SimpleNamespace(measure=offer), profile, profile.custom)
    rates, ceilings = calibrator.ladder(FOUND, 20_000)
    schedule = Schedule(profile, {"custom": FOUND}, {"custom": rates}, 1, {"custom": ceilings})
    return Counter((one.cell.variant, one.cell.rate) for one in schedule.places() if one.cell.rate)


@pytest.mark.parametrize(
    ("capacities", "highest"),
    [
        ({"plain": 90_000, "tls": 90_000, MESH: 20_000}, [128_000, 128_000, 32_000]),
        ({"plain": 50_000, "tls": 90_000, MESH: 0}, [128_000, 128_000, 1_000]),
    ],
    ids=["slow mesh", "slow baseline and broken mesh"],
)
def test_each_variant_climbs_until_it_falls_behind_and_the_baseline_gets_every_rate(
    capacities, highest
):
    windows = windows_of(capacities)
    assert [max(rate for name, rate in windows if name == own) for own in capacities] == highest
    assert set(windows.values()) == {6}


@pytest.mark.parametrize(
    ("limits", "rates"),
    [
        ([200_000, 70_000], [2_000 << step for step in range(8)]),
        ([900, 800], [250, 350, 500, 710, 1_000]),
        ([0, 0], []),
    ],
)
def test_rates_double_and_a_slow_server_gets_finer_steps(limits, rates):
    assert ladder.rates(limits) == rates


def test_a_variant_that_only_just_falls_behind_is_offered_the_next_rate_too():
    assert ("tls", 16_000) in windows_of({"plain": 90_000, "tls": 7_000})


def test_the_climb_ends_even_if_nothing_falls_behind():
    assert RATE_MAX / 2 < ladder.rates([ladder.limit(1_000, lambda _: None)])[-1] <= RATE_MAX


def test_a_clusters_ladder_plans_under_two_minutes():
    profile = profile_of(Settings(pattern="cluster", rate="auto", p99="5ms")).resolved({})
    assert profile.seconds_expected + profile.unbroken_s() < 120


@pytest.mark.parametrize(
    ("given", "message"),
    [
        ({"rate": ["auto", 500]}, "give it alone"),
        ({"rate": "auto", "target": "own=zt://127.0.0.1:1?cluster=c"}, "give --capacity too"),
    ],
)
def test_auto_is_refused_with_other_rates_and_for_a_target_without_capacity(given, message):
    with pytest.raises(BenchError, match=message):
        profile_of(Settings(**given))


@pytest.mark.slow
def test_a_ladder_records_its_rates_and_can_be_resumed_with_them(tmp_path):
    given = {"rate": "auto", "variant": "tls", "blocks": 1, "in_flight": 4, "size": "16KiB"}
    run = measure(**given, directory=tmp_path).run
    offered = [one["rate_asked"] for one in statistics.measured(run) if one["rate_asked"]]
    assert offered == run.manifest["scenario"]["rates_asked"]
    assert len(offered) >= 4
    again = manifest.planned(profile_of(Settings(**given)), Hosts.local(), None, "again")
    assert manifest.differs(run.manifest | {"complete": False}, again) is None
