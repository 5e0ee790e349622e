"""The user's server gets no heavier load before its rate, or before an outage there has ended.

The runs have a virtual clock.
"""

import math
from collections import defaultdict
from dataclasses import replace
from types import SimpleNamespace

import pytest

from tests.support.bench_budgets import DISTURBED
from tests.support.bench_runs import MemoryRecord, window
from ztransport_bench.job import Job
from ztransport_bench.plan.settings import Settings
from ztransport_bench.record.window import Window
from ztransport_bench.run import duration_plan, load_order, outages, runner, warm_up
from ztransport_bench.run.blocks import Cell
from ztransport_bench.run.calibration import Calibration
from ztransport_bench.run.schedule import Schedule
from ztransport_bench.stats import missed_messages

RATE = 200
PYTHON_START_S = 0.45
CALIBRATION_S = 1.5
GATE = {"variant": "tls", "p99": "100ms", "duration": 60}


class VirtualRun(runner._Run):
    """Keeps the loads of each process. One is slow until it has had `cold_s` of load.

    On a machine with a `slowness` above 1, Python's start and the calibration take longer.
    """

    def __init__(self, monkeypatch, start_s=1, cold_s=0, slowness=1, **settings):
        profile = Job(Settings(handler="json:dumps", **{"rate": RATE, **settings}), "run").profile
        work = replace(profile.custom, handler=replace(profile.custom.handler, start_s=start_s))
        profile = replace(profile, custom=work).resolved({})
        record = MemoryRecord({"seed": 1, "scenario": {"peaks": {}}})
        self.windows, self.lines, self.processes = record.windows, [], []
        session = SimpleNamespace(
            restart=self._start,
            isolate=lambda _: self._start(session.generation),
            start_generators=lambda: None,
            start_s=start_s + slowness * PYTHON_START_S,
        )
        super().__init__(
            session, record, profile, self.lines.append, sustained_loads=self._unchecked
        )
        self.now = session.start_s  # The trial has started the code once.
        self.cold_s, self.slowness = cold_s, slowness
        clock = SimpleNamespace(monotonic=lambda: self.now, sleep=self._sleep)
        monkeypatch.setattr(runner, "time", clock)
        self.measure(end=profile.duration_s)

    def _sleep(self, seconds):
        self.now += seconds

    def _unchecked(self, _):
        return [] if self.sustained_s else [("custom", "tls", RATE)]

    @property
    def sustained_s(self):
        return sum(one["seconds"] for one in self.windows if one.get("unbroken"))

    def _start(self, generation):
        self.now += self._session.start_s
        self._session.generation, self.started_at = generation, self.now
        self.processes.append(defaultdict(list))

    def _prepare(self):
        self._start(self._generation)
        for variant in self._profile.variants:
            self.processes[-1][variant].append((math.inf, 1))
        self.now += self.slowness * CALIBRATION_S
        found = Calibration(2e-4, {}, False, 0.0, least_rate=5_000)
        if self.slowness > 1:
            found = replace(found, tail_s=0.005 * self.slowness, was_busy=True)
        rates = {"custom": sorted({*self._profile.rates, 100, RATE})}
        return Schedule(self._profile, {"custom": found}, rates, 1)

    def _measure_sides(self, place, spec):
        return [self._measure_spec(place, spec)]

    def _measure_spec(self, place, spec):
        loads = self.processes[-1][place.cell.variant]
        is_cold = sum(seconds for _, seconds in loads) < self.cold_s
        loads.append((spec.rate or math.inf, spec.seconds))
        self.now += spec.seconds
        latencies = [10**9 if is_cold else 10**5] * 40
        found = window(place.cell.variant, place.block, count=40, latencies_ns=latencies)
        facts = {"rate_asked": spec.rate, "seconds": spec.seconds, "order": place.order}
        facts |= {"generation": self._session.generation, "is_cold": is_cold}
        return Window.of(found | facts)

    def unmeasured_s(self, variant="tls"):
        given_s = sum(seconds for one in self.processes[1:] for _, seconds in one[variant])
        return given_s - sum(one["seconds"] for one in self.windows if one["variant"] == variant)


@pytest.mark.parametrize(
    "settings",
    [
        {"blocks": 2},
        {"blocks": 2, "rate": [RATE, 400, 800]},
        {"blocks": 2, "rate": ()},
        GATE,
        GATE | {"start_s": 0.3, "cold_s": 1},
        GATE | {"start_s": 8},
        GATE | {"start_s": 8, "variant": "plain,tls"},
    ],
)
def test_every_process_gets_the_users_rates_first_and_then_ascending_loads(settings, monkeypatch):
    run = VirtualRun(monkeypatch, **settings)
    assert run.sustained_s
    for process in run.processes:
        rates = [rate for rate, _ in process["tls"]]
        assert rates == sorted(rates, key=lambda rate: (rate not in run._profile.rates, rate))
    blocks = {one["block"] for one in run.windows}
    assert {one["block"] for one in run.windows if not one["rate_asked"]} == blocks


def test_a_process_that_keeps_up_from_its_start_gets_only_one_probe(monkeypatch):
    run = VirtualRun(monkeypatch, variant="tls", blocks=2)
    assert run.unmeasured_s() == pytest.approx(3 * warm_up.probe_s(RATE))


def test_sustained_load_meets_a_timer_whose_period_is_its_length(monkeypatch):
    run = VirtualRun(monkeypatch, variant="tls", blocks=2)
    assert (run.sustained_s, run.now - run.started_at > 21) == (20, True)


@pytest.mark.parametrize("cold_s", [1, 3, 4.5])
def test_a_slow_start_is_in_no_window(cold_s, monkeypatch):
    run = VirtualRun(monkeypatch, cold_s=cold_s, variant="plain,tls", blocks=2)
    assert not any(one["is_cold"] for one in run.windows if one["variant"] != "reference")


def test_a_server_that_stays_slow_is_not_warmed_again(monkeypatch):
    run = VirtualRun(monkeypatch, cold_s=math.inf, blocks=2)
    spent_s = sorted(map(run.unmeasured_s, run._profile.variants))
    assert spent_s[:-2] == pytest.approx([0] * len(spent_s[:-2]))
    assert 1 < spent_s[-2] <= spent_s[-1] < warm_up.WARM_UP_S_MAX + warm_up.PROBE_S_MAX


@pytest.mark.parametrize(("sent", "probes"), [(28, 2), (40, 1)])
def test_a_short_queue_ends_a_warm_up_only_if_the_probe_had_its_rate(sent, probes, monkeypatch):
    schedule = VirtualRun(monkeypatch, **GATE)._schedule
    place = next(
        place for place in schedule.places() if place.cell == Cell("tls", "custom", "open", RATE)
    )
    results = [
        window("tls", 0, count=sent, latencies_ns=[30 * 10**6] * sent),
        window("tls", 0, count=80, latencies_ns=[10**5] * 80),
    ]
    lengths_s = []

    def measure(spec):
        lengths_s.append(spec.seconds)
        return [Window.of(results.pop(0)).changed(rate_asked=RATE, seconds=spec.seconds)]

    warm_up.WarmUp(schedule).warm(place.cell, schedule.asked(place, 5_000), measure)
    assert len(lengths_s) == probes


@pytest.mark.parametrize("busy_probes", [1, 100])
def test_a_busy_moment_neither_ends_a_warm_up_nor_cancels_the_next(busy_probes, monkeypatch):
    schedule = VirtualRun(monkeypatch, **GATE)._schedule
    cell = Cell("tls", "custom", "open", RATE)
    place = next(place for place in schedule.places() if place.cell == cell)
    starved = DISTURBED | {"server_runnable_share": 1.0, "server_busy_share": 0.1}
    lengths_s = []

    def measure(spec):
        is_busy = len(lengths_s) < busy_probes
        lengths_s.append(spec.seconds)
        count = round(RATE * spec.seconds)
        result = window("tls", 0, count=count, latencies_ns=[10**8 if is_busy else 10**5] * count)
        result |= starved if is_busy else {}
        return [Window.of(result).changed(rate_asked=RATE, seconds=spec.seconds)]

    warming = warm_up.WarmUp(schedule)
    warming.warm(cell, schedule.asked(place, 5_000), measure)
    assert len(lengths_s) == 2 if busy_probes == 1 else sum(lengths_s) >= warm_up.WARM_UP_S_MAX
    lengths_s.clear()
    warming.warm(cell, schedule.asked(place, 5_000), measure)
    assert lengths_s


def test_a_gate_of_a_minute_ends_on_time_with_long_sustained_load(monkeypatch):
    run = VirtualRun(monkeypatch, 1, **GATE)
    assert run.sustained_s >= 35
    assert run.now + duration_plan.REPORT_S == pytest.approx(60, abs=3)
    assert not any(line.startswith("warning") for line in run.lines)


@pytest.mark.parametrize(
    "machine", [{"start_s": 8}, {"slowness": 8}, {"start_s": 8, "slowness": 8}]
)
def test_slow_starts_make_a_gate_late_and_leave_it_its_sustained_load(machine, monkeypatch):
    usual = VirtualRun(monkeypatch, **GATE)
    run = VirtualRun(monkeypatch, **GATE | machine)
    assert run.sustained_s == pytest.approx(usual.sustained_s, abs=1)
    assert sum(line.startswith("warning: a verdict needs") for line in run.lines) == 1
    assert len({one["block"] for one in run.windows}) == 6


def test_a_gate_whose_warm_ups_make_it_late_gives_up_restarts_and_no_load(monkeypatch):
    warm = VirtualRun(monkeypatch, 0.3, **GATE)
    cold = VirtualRun(monkeypatch, 0.3, cold_s=2, **GATE)
    generations = [len({one["generation"] for one in run.windows}) for run in (warm, cold)]
    assert generations == [6, duration_plan.GENERATIONS_MIN]
    assert cold.sustained_s == warm.sustained_s
    assert len({one["block"] for one in cold.windows}) == 6
    assert cold.now + duration_plan.REPORT_S < 60 + duration_plan.tolerance_s(cold._profile)


@pytest.mark.parametrize("variant", ["tls", "plain,tls"])
def test_the_added_starts_make_a_run_late_and_get_none_refused(variant, monkeypatch):
    run = VirtualRun(monkeypatch, 8, **GATE | {"duration": 40, "variant": variant})
    assert sum(line.startswith("warning: a verdict needs") for line in run.lines) == 1
    assert len({one["block"] for one in run.windows}) >= 6


def test_a_target_without_a_rate_or_without_a_closed_loop_has_one_phase():
    target = "a=zt://127.0.0.1:1?cluster=shop"
    for settings in ({"rate": RATE}, {"capacity": True}, {"rate": "auto", "capacity": True}):
        profile = Job(Settings(target=target, **settings), "run").profile
        assert load_order.phases(profile) == [profile]


class SheddingRun(VirtualRun):
    """Its server sheds every message between two times, whatever the load."""

    def __init__(self, monkeypatch, begin=math.inf, seconds=1, **settings):
        self.outage = begin, begin + seconds
        super().__init__(monkeypatch, **GATE | settings)

    def _measure_spec(self, place, spec):
        begin = self.now
        found = super()._measure_spec(place, spec)
        shed_s = max(0, min(self.now, self.outage[1]) - max(begin, self.outage[0]))
        rate = (spec.rate or RATE) * (place.cell.variant == "tls")
        counts = {"count": math.ceil(rate * spec.seconds), "shed": round(rate * shed_s)}
        return found.changed(**counts, span=(begin, self.now))

    def judged(self):
        return [one for one in self.windows if (one["variant"], one["rate_asked"]) == ("tls", RATE)]


@pytest.mark.slow
@pytest.mark.parametrize("settings", [{}, {"variant": "plain,tls", "duration": 25}])
def test_an_outage_fails_a_check_wherever_at_the_rate_it_begins(settings, monkeypatch):
    spans = [one["span"] for one in SheddingRun(monkeypatch, **settings).judged()]
    starts = [end - 1 / RATE for _, end in spans]
    starts += [begin + (end - begin) * share for begin, end in spans[-2:] for share in (0, 0.5)]
    for start in starts:
        run = SheddingRun(monkeypatch, start, **settings)
        found = missed_messages.count_windows(
            missed_messages.Windows(map(Window.of, run.judged())), run._profile.p99_s
        )
        assert found.own_share > missed_messages.LATE_SHARE, start
        assert found.shed >= RATE * min(1, outages.TIME_SHARE * run.sustained_s) - 1, start


def test_a_healthy_server_gets_no_continuation(monkeypatch):
    assert not any("continuations" in one for one in SheddingRun(monkeypatch).windows)


def test_a_server_that_always_sheds_is_continued_only_briefly_and_at_its_rate(monkeypatch):
    run = SheddingRun(monkeypatch, 0, math.inf)
    more = [part for one in run.windows for part in one.get("continuations", ())]
    assert {(one["variant"], one["rate_asked"]) for one in more} == {("tls", RATE)}
    assert sum(one["seconds"] for one in more) <= outages.TIME_SHARE * 60


def test_the_progress_line_never_goes_back_to_an_earlier_block(monkeypatch):
    run = VirtualRun(monkeypatch, 8, **GATE)
    blocks = [line.split("/")[0] for line in run.lines if line.startswith("block")]
    assert blocks == sorted(blocks)
    assert len(set(blocks)) == 6
