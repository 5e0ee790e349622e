"""The search for peak throughput and the window lengths, on model servers with known curves."""

import itertools
import random
from dataclasses import replace
from types import SimpleNamespace

import pytest

from ztransport_bench.plan import workloads
from ztransport_bench.plan.handler import Handler
from ztransport_bench.plan.planning import profile_of
from ztransport_bench.plan.settings import Settings
from ztransport_bench.run import calibration, peak_search
from ztransport_bench.run.calibration import Calibration, Calibrator
from ztransport_bench.run.schedule import Schedule
from ztransport_bench.testbed.session import Outcome

DEFAULT = workloads.profile("quick")
WORK = profile_of(Settings(size=128)).custom
QUICK = replace(DEFAULT.focused(), workloads=(WORK.name,), custom=WORK)


def server(peak, latency_s):
    return lambda count: count / (latency_s + count / peak)


def search(servers, start=64, most=65_536, latency_s=0.2, rounds=3, noise=lambda: 1):
    def measure(name, count):
        return (rate := servers[name](count)) and rate * noise()

    return peak_search.search(list(servers), range(start, most + 1), latency_s, rounds, measure)


@pytest.mark.parametrize("latency_s", [1e-5, 1e-4, 1e-3])
@pytest.mark.parametrize("seed", range(5))
def test_doubling_the_concurrency_that_the_search_finds_gains_under_ten_percent(latency_s, seed):
    source = random.Random(seed)
    servers = {"plain": server(1e6, latency_s), "proxy": server(4e5, 4 * latency_s)}
    found = search(servers, latency_s=4 * latency_s, noise=lambda: source.lognormvariate(0, 0.07))
    assert len(set(found.in_flight.values())) == 1
    for name, count in found.in_flight.items():
        assert servers[name](2 * count) < 1.1 * servers[name](count)


def test_a_search_that_reaches_maximum_concurrency_reports_no_throughput_plateau():
    found = search({"plain": server(1e6, 0.1)}, most=4_096)
    assert (found.in_flight, found.is_plateau) == ({"plain": 4_096}, False)


def test_the_search_does_not_raise_concurrency_for_small_gains_once_messages_queue():
    found = search({"plain": lambda count: 1e4 * count**0.05}, latency_s=2e-4)
    assert (found.in_flight, found.is_plateau) == ({"plain": 64}, True)


def test_noise_rarely_raises_the_concurrency_once_messages_queue():
    servers, source = dict.fromkeys("abcdef", lambda count: 1e5 * count**0.03), random.Random(1)
    noisy = {"start": 4_096, "latency_s": 4e-4, "rounds": 4}
    found = [
        search(servers, noise=lambda: source.lognormvariate(0, 0.2), **noisy) for _ in range(100)
    ]
    assert sum(one.in_flight["a"] > 4_096 for one in found) <= 5


def test_the_search_takes_no_gain_from_warm_caches():
    second_is_faster = itertools.cycle([1, 1.2]).__next__
    found = search({"plain": lambda _: 1e5}, rounds=4, noise=second_is_faster)
    assert found.in_flight == {"plain": 64}


def test_the_search_keeps_the_lower_concurrency_if_a_step_loses_throughput():
    assert search({"plain": lambda count: 1e6 / count**0.2}).in_flight == {"plain": 64}


def test_the_search_takes_no_step_that_gains_for_some_variants_only_by_noise():
    servers = {"plain": {1_024: 100, 4_096: 87}.get, "tls": {1_024: 80, 4_096: 84}.get}
    assert search(servers, start=1_024).in_flight == {"plain": 1_024, "tls": 1_024}


def test_a_variant_stays_at_its_peak_while_another_still_grows():
    servers = {"plain": {64: 100, 256: 86}.get, "proxy": {64: 30, 256: 50, 1_024: 51}.get}
    assert search(servers, latency_s=9, most=256).in_flight == {"plain": 64, "proxy": 256}


@pytest.mark.parametrize(
    ("slowest", "rate"), [(50_000, 5_000), (5_200, 5_000), (4_000, 2_000), (900, 500), (0, 5_000)]
)
def test_the_default_rate_is_lowered_only_for_a_variant_that_works_but_falls_behind(slowest, rate):
    def measure(asked):
        most, count = slowest if asked.variant.name == "mtls" else 1e6, asked.rate * asked.seconds
        if not most:
            return Outcome(0, None)
        said = {"completed": count, "seconds": max(asked.seconds, count / most), "errors": {}}
        return Outcome(0, SimpleNamespace(said=said))

    profile = DEFAULT.resolved({})
    work = profile.work("connections-64-x1")
    calibrator = Calibrator(SimpleNamespace(measure=measure), profile, work)
    assert calibrator.rates(Calibration(1e-4, {}, False, 0), 1e5) == [rate]


def test_a_variant_that_fails_or_builds_a_backlog_keeps_a_lower_concurrency():
    servers = {
        "plain": server(15_000, 0.2),
        "slow": lambda count: min(count / 0.2, 300),
        "fragile": lambda count: count / 0.2 if count <= 64 else None,
    }
    found = search(servers, start=16, most=4_096, rounds=1)
    assert found.in_flight == {"plain": 4_096, "slow": 256, "fragile": 64}


@pytest.mark.parametrize(
    ("size", "busy_s", "start"), [(128, 0, 64), (65_536, 0, 4), (4 << 20, 0, 1), (128, 0.002, 4)]
)
def test_the_search_starts_lower_for_large_messages_and_slow_handlers(size, busy_s, start):
    work = replace(WORK, payload_bytes=size, handler=Handler("m:f", (), busy_s=busy_s))
    assert calibration.start_of_search(work) == start


@pytest.mark.parametrize(
    ("latency_s", "seconds", "rounds"), [(1e-4, 0.03, 30), (0.02, 0.4, 2), (0.4, 4, 1), (1, 5, 1)]
)
def test_closed_loop_windows_grow_with_the_latency(latency_s, seconds, rounds):
    found = calibration.closed_windows(QUICK, WORK.name, Calibration(latency_s, {}, False, 0))
    assert found == (pytest.approx(seconds), rounds)


def test_a_workload_with_a_custom_handler_gets_twice_as_many_windows_of_half_the_length():
    profile = replace(QUICK, custom=replace(WORK, handler=Handler("m:f", ())))
    found = calibration.closed_windows(profile, WORK.name, Calibration(1e-4, {}, False, 0))
    assert found == (pytest.approx(0.015), 60)


def test_closed_loop_windows_are_longer_if_commands_to_remote_hosts_are_slow():
    found = Calibration(1e-4, {}, False, 0, overhead_s=0.15)
    assert calibration.closed_windows(QUICK, WORK.name, found) == (0.3, 3)


def test_an_open_loop_window_lasts_half_a_second_or_five_times_the_latency_if_longer():
    assert calibration.open_window_s(QUICK, 1_000, 1e-4) == 0.5
    assert calibration.open_window_s(QUICK, 1_000, 0.4) == 2


@pytest.mark.parametrize(
    ("rate", "rounds"), [(100, 2), (2_000, 10), (5_000, 25), (9_000, 5), (10_000, 1)]
)
def test_a_stated_rate_gets_short_windows_unless_they_would_be_too_empty_or_hide_a_queue(
    rate, rounds
):
    found = Calibration(1e-4, {}, False, 0, least_rate=10_000)
    windows = calibration.open_windows(replace(QUICK, rates=(rate,)), WORK.name, rate, found)
    assert windows == (pytest.approx(1 / rounds), rounds)


def window_lengths(work, waits_s, mean_s=0.002):
    """Calibrate on a server whose last replies take `waits_s`, and a single message 0.1 ms."""
    waits_s = itertools.cycle(waits_s)

    def measure(asked):
        is_single = asked.work.in_flight == 1
        seconds = asked.seconds + (0 if is_single else next(waits_s))
        count = 10_000 * seconds
        said = {"completed": count, "seconds": seconds, "in_flight_mean": count / seconds * mean_s}
        return Outcome(0, SimpleNamespace(said=said | {"errors": {}}))

    profile = replace(QUICK, custom=work).resolved({})
    found = Calibrator(SimpleNamespace(measure=measure), profile, work).calibrate()
    schedule = Schedule(profile, {work.name: found}, {work.name: [2_000]}, seed=1)
    places = (one for one in schedule.places() if one.cell.variant == "plain")
    lengths = {one.cell.load: schedule.asked(one, 1e5).seconds for one in places}
    return lengths["closed"], lengths["open"]


@pytest.mark.parametrize(
    ("waits_s", "mean_s", "lengths"),
    [([0.1], 0.002, (2, 2)), ([0, 0, 1], 0.002, (0.015, 0.1)), ([0.3], 0.16, (0.015, 0.1))],
    ids=["tail", "stall", "queue"],
)
def test_windows_grow_with_a_handlers_latency_tail_but_not_for_a_stall_or_a_queue(
    waits_s, mean_s, lengths
):
    work = replace(WORK, handler=Handler("m:f", ()))
    assert window_lengths(work, waits_s, mean_s) == pytest.approx(lengths)


@pytest.mark.parametrize(("rate", "seconds"), [(2_000, 1), (50, 4)])
def test_the_reference_stays_short_beside_a_long_window(rate, seconds):
    profile = profile_of(Settings(rate=rate, variant="tls", blocks=1, seconds=120)).resolved({})
    found = Calibration(1e-4, {}, is_plateau=True, blocked_s=0)
    schedule = Schedule(profile, {WORK.name: found}, {WORK.name: [rate]}, seed=1)
    places = (place for place in schedule.places() if place.cell.rate)
    lengths = {place.cell.variant: schedule.asked(place, 1e5).seconds for place in places}
    assert lengths == {"tls": profile.open_s, "reference": seconds}
    assert profile.open_s > 60


def test_the_probes_for_a_latency_tail_last_20_latencies():
    work, lengths = replace(WORK, handler=Handler("m:f", ()), window_is_fixed=True), set()

    def measure(asked):  # every call takes 20 ms
        if (count := asked.work.in_flight) > 1:
            lengths.add(round(asked.seconds, 3))
        said = {"completed": count * asked.seconds / 0.02, "seconds": asked.seconds}
        said |= {"in_flight_mean": count, "errors": {}}
        return Outcome(0, SimpleNamespace(said=said))

    profile = replace(QUICK, custom=work).resolved({})
    found = Calibrator(SimpleNamespace(measure=measure), profile, work).calibrate()
    assert (lengths, found.tail_s) == ({0.4}, 0)


@pytest.mark.parametrize("in_flight", [None, 64])
@pytest.mark.parametrize("busy_s", [2e-4, 1e-3, 5e-3])
def test_all_blocks_fit_into_the_run_if_64_clients_queue_for_a_busy_handler(
    busy_s, in_flight, monkeypatch
):
    profile = profile_of(Settings(pattern="cluster", in_flight=in_flight))
    work = replace(profile.custom, handler=Handler("m:f", ()))
    profile, taken_s = replace(profile, custom=work).resolved({}), []
    monkeypatch.setattr(calibration, "time", SimpleNamespace(monotonic=lambda: sum(taken_s)))

    def measure(asked):
        queue_s = asked.work.in_flight * busy_s if asked.work.handler and not asked.rate else 0
        taken_s.append(1.1 * asked.seconds + 2 * queue_s)  # the warm-up drains too
        seconds = asked.seconds + queue_s
        said = {"completed": seconds / busy_s, "seconds": seconds, "errors": {}}
        said["in_flight_mean"] = asked.work.in_flight
        return Outcome(0, SimpleNamespace(said=said))

    found = Calibrator(SimpleNamespace(measure=measure), profile, work).calibrate()
    schedule = Schedule(profile, {work.name: found}, {work.name: [20, 50, 100]}, seed=1)
    taken_s.clear()
    for place in schedule.places():
        measure(schedule.asked(place, 1 / busy_s))
    starts_s = profile.start_s * len(profile.variants) * profile.blocks
    assert sum(taken_s) + starts_s < profile.seconds_max
    planned_s = sum(schedule.expected_s(one.cell) for one in schedule.places())
    assert planned_s == pytest.approx(sum(taken_s), rel=0.05)


def test_one_stalled_probe_of_the_built_in_echo_does_not_raise_its_latency():
    stalls_s = itertools.chain([0.2], itertools.repeat(0))

    def measure(asked):
        said = {"completed": 1e4 * asked.seconds, "seconds": asked.seconds + next(stalls_s)}
        return Outcome(0, SimpleNamespace(said=said | {"errors": {}}))

    found = Calibrator(SimpleNamespace(measure=measure), QUICK.resolved({}), WORK).calibrate()
    assert found.latency_s == pytest.approx(1e-4)


def test_a_probe_whose_only_call_fails_is_repeated_for_longer():
    def measure(asked):
        calls = max(1, int(100 * asked.seconds))
        said = {"completed": calls - 1, "seconds": asked.seconds, "errors": {"INTERNAL": 1}}
        return Outcome(0, SimpleNamespace(said=said))

    found = Calibrator(SimpleNamespace(measure=measure), QUICK.resolved({}), WORK).calibrate()
    assert found.latency_s == pytest.approx(0.012)


def test_late_replies_of_the_built_in_echo_lengthen_no_window():
    assert window_lengths(WORK, [0.1]) == pytest.approx((0.03, 0.1))


@pytest.mark.parametrize("name", ["request-128", "connect-128"])
def test_the_open_loop_in_flight_limit_exceeds_rate_times_latency(name, monkeypatch):
    monkeypatch.setattr(calibration.environment, "descriptors", lambda: (4_096, 4_096))
    assert calibration.in_flight_max(workloads.workload(name), 1_000, 80, latency_s=0.2) > 3 * 200
