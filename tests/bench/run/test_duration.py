"""`--duration` chooses a plan, and keeps its time on a simulated machine."""

import re
from collections import Counter
from dataclasses import replace
from types import SimpleNamespace

import pytest

from tests.support.bench_choices import GATEWAY, NGINX, run_of, without
from tests.support.bench_runs import MemoryRecord, window_at
from ztransport_bench import BenchError
from ztransport_bench.job import Job
from ztransport_bench.plan.settings import Settings
from ztransport_bench.report import answer, page
from ztransport_bench.result import evaluate
from ztransport_bench.run import duration_plan, manifest, runner
from ztransport_bench.run.blocks import Cell, Place
from ztransport_bench.run.calibration import Calibration
from ztransport_bench.run.pacing import Pacing
from ztransport_bench.run.schedule import Schedule
from ztransport_bench.testbed.hosts import Hosts

OWN = {"handler": "json:dumps", "rate": 2_000}
TARGETS = [f"{name}=zt://127.0.0.1:1?cluster=shop" for name in "ab"]


def plan(duration, **settings):
    """Return the plan if the trial finds that the user's code takes no time."""
    profile = Job(Settings(duration=duration, **settings), "run").profile
    return (duration_plan.choose_plan([profile]) if duration else profile).resolved({})


def shortest_in(error):
    return int(re.search(r"give at least (\d+)s", str(error.value))[1])


def test_a_short_run_has_four_variants_one_rate_and_the_blocks_of_a_verdict():
    short = plan("30s", **OWN)
    assert short.variants == ("plain", "plain-twin-1", "tls", "proxy-tls:relay")
    assert (len(short.steps), short.blocks) == (1, 6)


def test_a_short_run_with_several_brokers_keeps_the_proxy_that_encrypts_their_hop():
    profile = Job(Settings(duration="1min", pattern="cluster", brokers=3, rate=500), "run").profile
    assert profile.variants[:4] == ("plain", "plain-twin-1", "tls", "proxy-sidecars:auto")
    assert "proxy-tls:auto" not in profile.variants


@pytest.mark.parametrize("duration", ["40s", "1min", "2min", "3min", "10min"])
@pytest.mark.parametrize("settings", [{"pattern": "cluster", "rate": 2_000}, {"profile": "brief"}])
def test_a_clusters_run_of_any_duration_has_the_mesh(duration, settings):
    assert "proxy-sidecars:relay" in plan(duration, **settings).variants


@pytest.mark.parametrize(
    ("duration", "settings", "cut"),
    [
        ("30s", OWN, ["mtls", "proxy-mtls:relay"]),
        ("10min", OWN, []),
        ("30s", OWN | {"variant": "tls"}, []),
        ("30s", OWN | {"without": "mtls"}, ["proxy-mtls:relay"]),
        (
            "40s",
            {"pattern": "cluster", "rate": 2_000},
            ["gateway-tls", "mtls", "proxy-tls:relay", "proxy-mtls:relay"],
        ),
    ],
)
def test_a_plan_knows_the_variants_that_its_duration_has_cut(duration, settings, cut):
    assert plan(duration, **settings).lacking_variants({}) == cut


@pytest.mark.slow
def test_the_answer_names_the_variants_that_the_duration_has_cut():
    job = Job(Settings(duration="40s", pattern="cluster", rate=2_000, without="nginx"), "run")
    cut = manifest.planned(job.profile, Hosts.local(), 1, "run")["cut_variants"]
    assert cut[:2] == ["gateway-tls", "mtls"]
    run = run_of(without(GATEWAY, NGINX, "mtls"), cut_variants=[GATEWAY, "mtls", NGINX])
    note = "--duration left no time for TLS in the gateway, mutual TLS and TLS at nginx."
    assert note in str(answer.of(evaluate(run)))
    assert note in page.render(evaluate(run))


def test_a_long_run_has_everything_and_longer_sustained_load():
    usual = plan(None, **OWN)
    long = plan("10min", **OWN)
    assert (long.variants, long.steps) == (usual.variants, usual.steps)
    assert long.blocks > usual.blocks
    assert long.sustained_s() > usual.sustained_s()


def test_what_the_user_named_is_never_dropped():
    names = ("request-128", "connect-128")
    short = plan("45s", variant="mtls,proxy-mesh:nginx", rate=[100, 500], workload=names)
    assert short.variants == ("mtls", "proxy-mesh:nginx")
    assert (short.rates, short.workloads) == ((100, 500), names)
    assert plan("1min", variant="tls,edge").variants == ("tls", "edge")


@pytest.mark.parametrize("other", [{"seconds": 1}, {"blocks": 6}, {"rate": "auto"}])
def test_a_second_way_to_set_the_length_is_refused(other):
    with pytest.raises(BenchError, match=f"(?=.*--duration).*--{next(iter(other))}"):
        plan("30s", **other)


@pytest.mark.parametrize(
    "settings",
    [OWN, OWN | {"before": "json:loads"}, OWN | {"rate": 1}, {"target": TARGETS, "rate": 50}],
)
def test_a_time_that_is_too_short_is_refused_with_the_shortest_that_is_accepted(settings):
    with pytest.raises(BenchError) as error:
        plan("1s", **settings)
    assert plan(shortest_in(error), **settings).blocks == 6
    with pytest.raises(BenchError):
        plan(shortest_in(error) - duration_plan.STEP_S, **settings)


def test_a_slow_start_up_is_named_as_the_cause():
    fast = plan("30s", **OWN)
    work = replace(fast.custom, handler=replace(fast.custom.handler, start_s=10))
    with pytest.raises(BenchError, match="your code takes 10 s to start") as error:
        duration_plan.choose_plan([replace(fast, custom=work)])
    assert duration_plan.choose_plan([replace(fast, custom=work, duration_s=shortest_in(error))])


def test_slow_calls_are_named_as_the_cause_if_they_outweigh_the_start_up():
    fast = plan("30s", **OWN)
    work = replace(fast.custom, handler=replace(fast.custom.handler, start_s=1.1, busy_s=0.5))
    with pytest.raises(BenchError, match="your code takes 500 ms for a message"):
        duration_plan.choose_plan([replace(fast, custom=work)])


def with_waits(profile, waits_s):
    handler = replace(profile.custom.handler, waits_s=waits_s)
    return replace(profile, custom=replace(profile.custom, handler=handler))


def test_a_run_whose_calibration_would_outlast_its_duration_is_refused_before_it():
    gates = Job(Settings(duration="1min", variant="tls", **OWN), "run")._shorter_plans()
    assert duration_plan.choose_plan([with_waits(gate, 0.3) for gate in gates])
    with pytest.raises(BenchError, match="1,100 ms for a message"):
        duration_plan.choose_plan([with_waits(gate, 1.1) for gate in gates])


@pytest.mark.parametrize(("duration", "waits_s"), [("30s", 0.05), ("1min", 0.1), ("5min", 0.3)])
def test_a_trials_waiting_calls_neither_refuse_nor_shorten_a_plan(duration, waits_s):
    plans = Job(Settings(duration=duration, **OWN), "run")._shorter_plans()
    chosen = duration_plan.choose_plan([with_waits(one, waits_s) for one in plans])
    assert chosen == with_waits(duration_plan.choose_plan(plans), waits_s)


def test_only_calls_that_wait_far_too_long_are_warned_of_before_the_calibration():
    gate = replace(plan("1min", **OWN, variant="tls"), blocks=6)
    assert not duration_plan.slow_calls_warning(with_waits(gate, 0.13))
    warning = duration_plan.slow_calls_warning(with_waits(gate, 1.1))
    assert re.search(r"took 1,100 ms each; .* about \d{3} s, not --duration 1min", warning)


class VirtualRun(runner._Run):
    """A run whose windows take `slowness` times as long as its calibration predicts."""

    was_busy = False

    def __init__(self, duration, slowness=1, start_s=2, latency_s=2e-4, record=None, **settings):
        new = MemoryRecord({"seed": 1, "scenario": {}})
        session = SimpleNamespace(restart=self._start, start_s=start_s, has_backlog=lambda: False)
        self.lines = []
        profile = plan(duration, **{"rate": 0.4 / latency_s, **settings})
        super().__init__(session, record or new, profile, self.lines.append)
        self.now, self.slowness, self.latency_s, self.stop_at = 0.0, slowness, latency_s, 1e9

    def _start(self, generation):
        self.now += self._session.start_s
        self._session.generation = generation

    def _prepare(self):
        self._start(self._generation)
        found = Calibration(self.latency_s, {}, False, 0.0, least_rate=1 / self.latency_s)
        found = replace(found, was_busy=self.was_busy)
        return Schedule(self._profile, {"custom": found}, {"custom": self._profile.rates}, 1)

    def _measure_window(self, place):
        if self.now > self.stop_at:
            raise KeyboardInterrupt
        cell = place.cell
        self.now += self.slowness * self._schedule.expected_s(cell)
        return window_at(place, generation=self._session.generation)

    def seconds(self, monkeypatch, spent_s=0):
        monkeypatch.setattr(runner, "time", SimpleNamespace(monotonic=lambda: self.now))
        self.measure(end=self._profile.duration_s - spent_s)
        return (
            self.now
            + duration_plan.REPORT_S
            + duration_plan.REPORT_WINDOW_S * len(self._record.windows)
        )

    def count(self, key):
        return len({one[key] for one in self._record.windows})

    def warnings(self):
        return [line for line in self.lines if line.startswith("warning: ")]


@pytest.mark.parametrize("slowness", [0.7, 1, 1.3])
@pytest.mark.parametrize(
    ("duration", "machine"), [(30, {}), (45, {"start_s": 8}), (60, {"latency_s": 0.02})]
)
def test_a_run_ends_on_time_with_a_verdict_although_its_estimates_are_wrong(
    duration, machine, slowness, monkeypatch
):
    run = VirtualRun(duration, slowness, **machine)
    assert run.seconds(monkeypatch) == pytest.approx(duration, rel=0.15)
    assert run.count("block") >= 6
    assert run.count("generation") >= 3
    assert not run.warnings()


def test_a_run_that_falls_behind_warns_once_and_still_reaches_a_verdict(monkeypatch):
    run = VirtualRun(30, slowness=20)
    assert run.seconds(monkeypatch) > 35
    assert (len(run.warnings()), run.count("block")) == (1, 6)


def test_a_calibration_that_shows_no_chance_stops_the_run_before_it_measures(monkeypatch):
    run = VirtualRun(30, start_s=20)
    with pytest.raises(BenchError, match="--duration 30s is too short"):
        run.seconds(monkeypatch)
    assert not run._record.windows


def test_a_busy_machine_is_warned_of_and_not_refused(monkeypatch):
    run = VirtualRun(30, start_s=20)
    run.was_busy = True
    run.seconds(monkeypatch)
    assert (len(run.warnings()), run.count("block")) == (1, 6)


@pytest.mark.parametrize(("variant", "least_s", "most_s"), [("tls", 35, 50), ("tls,mtls", 10, 10)])
def test_a_budget_with_nothing_to_compare_gets_the_time_as_sustained_load(
    variant, least_s, most_s, monkeypatch
):
    run = VirtualRun(60, variant=variant, p99="20ms")
    blocks_s = run.seconds(monkeypatch)
    assert least_s <= run._profile.sustained_s(2_000) <= most_s
    assert blocks_s + run._profile.sustained_s(2_000) == pytest.approx(60, rel=0.15)
    assert run.count("block") >= 6


def test_a_resumed_run_takes_the_time_that_was_left_and_revisits_no_block(monkeypatch):
    first = VirtualRun(30)
    first.stop_at = 15
    with pytest.raises(KeyboardInterrupt):
        first.seconds(monkeypatch)
    second = VirtualRun(30, record=first._record)
    assert second.seconds(monkeypatch, first.now) == pytest.approx(15 + 2, abs=1)
    blocks = [one["block"] for one in first._record.windows]
    assert (blocks, blocks[-1]) == (sorted(blocks), 5)


def windows_of(run, block):
    return [one for one in run._record.windows if one["block"] == block]


def test_a_resumed_run_does_not_fill_up_the_rounds_that_its_earlier_blocks_dropped(monkeypatch):
    first = VirtualRun(30)
    first.stop_at = 15
    with pytest.raises(KeyboardInterrupt):
        first.seconds(monkeypatch)
    planned = sum(place.block == 0 for place in first._schedule.places())
    assert len(windows_of(first, 0)) < planned
    assert first._missing_groups()[0][0].block == first._record.windows[-1]["block"]


def test_the_progress_line_counts_down_to_the_chosen_end(monkeypatch):
    run = VirtualRun(60)
    ends = []

    def note(line):
        minutes, seconds = re.search(r"(\d+):(\d+) left", line).groups()
        ends.append(run.now + 60 * int(minutes) + int(seconds))

    run._progress = note
    run.seconds(monkeypatch)
    assert ends == pytest.approx([run.now] * len(ends), abs=2)


def test_the_progress_line_of_a_late_run_shows_what_its_blocks_still_need(monkeypatch):
    run = VirtualRun(30, slowness=20)
    run.seconds(monkeypatch)
    assert [line for line in run.lines if "0:00 left" in line and "block 6/" not in line] == []


def test_a_late_run_keeps_its_planned_restarts(monkeypatch):
    run = VirtualRun(30, slowness=20)
    run.seconds(monkeypatch)
    assert run.count("generation") == run._profile.generations > 2


def test_the_first_block_leaves_time_for_restarts_as_slow_as_the_first_start(monkeypatch):
    run = VirtualRun(45, start_s=8)
    run._session.generation = 0
    run.seconds(monkeypatch)
    assert len(windows_of(run, 0)) <= 1.3 * len(windows_of(run, 3))


@pytest.mark.parametrize(("left_s", "is_repeated"), [(11, True), (9, False)])
def test_a_disturbed_window_is_repeated_only_while_the_later_blocks_fit(left_s, is_repeated):
    cell = Cell("tls", "custom", "open", 2_000)
    blocks = [[Place(block, 0, cell, number) for number in range(9)] for block in range(6)]
    pacing = Pacing(plan("30s", **OWN), blocks, lambda _: 1.0, lambda: 0.0, 0.0)
    pacing.restarted(1.0)  # So each of the five later blocks needs 2 s.
    pacing.end_at(left_s)
    list(pacing.kept(blocks[0], blocks[1:]))
    assert pacing.can_repeat(blocks[0][0]) == is_repeated


@pytest.mark.parametrize(("rounds", "is_alone"), [(1, True), (2, False)])
def test_a_loads_only_window_is_known_from_the_rounds_that_ran(rounds, is_alone, monkeypatch):
    run = VirtualRun(30)
    run.seconds(monkeypatch)
    cell = next(place.cell for place in run._schedule.places() if place.round)
    assert run._is_alone(cell, Counter({cell: rounds})) == is_alone


def test_the_plan_allows_for_the_backlog_of_a_server_that_is_slower_than_the_rate():
    def window_s(peak):
        found = {"custom": Calibration(1e-4, {}, False, 0.0, least_rate=peak)}
        schedule = Schedule(plan("1min", rate=2_000), found, {"custom": [2_000]}, 1)
        return schedule.expected_s(Cell("tls", "custom", "open", 2_000))

    assert window_s(1_000) > 1.9 * window_s(2_000)


def test_no_workload_gets_a_larger_share_of_the_rounds():
    profile = plan("3min", profile="brief")
    found = dict.fromkeys(profile.workloads, Calibration(5e-4, {}, False, 0.0, least_rate=1e4))
    schedule = Schedule(profile, found, {name: [2_000] for name in profile.workloads}, 1)
    block = [place for place in schedule.places() if place.block == 0]
    pacing = Pacing(profile, [block], schedule.expected_s, lambda: 0.0, 0.0)
    pacing.end_at(sum(schedule.expected_s(place.cell) for place in block) / 2)
    kept = Counter(place.cell.workload for place in pacing.kept(block, []) if place.round)
    planned = Counter(place.cell.workload for place in block if place.round)
    lead = profile.lead[0]
    others = (kept.total() - kept[lead]) / (planned.total() - planned[lead])
    assert kept[lead] / planned[lead] == pytest.approx(others, abs=0.1)


def gate(duration, rate, *, is_gate=True, **settings):
    settings = Settings(duration=duration, rate=rate, p99="50ms", **settings)
    return duration_plan.choose_plan([Job(settings, "run", is_gate=is_gate).profile])


@pytest.mark.parametrize(
    "settings", [{"variant": "tls"}, {"size": 128}, {"target": TARGETS}, {"sizes": "128,256"}]
)
def test_a_gate_without_time_for_300_messages_is_refused_with_a_time_that_has_them(settings):
    with pytest.raises(BenchError, match="--check needs 300 messages") as error:
        gate("80s", 2, **settings)
    assert 2 * gate(shortest_in(error), 2, **settings).sustained_s(2) > 300


def test_a_run_that_is_no_gate_keeps_its_duration_at_a_low_rate():
    assert gate("1min", 4, variant="tls", is_gate=False).sustained_s(4) == 20


@pytest.mark.parametrize("length", [{}, {"seconds": 5, "blocks": 1}])
def test_without_a_duration_a_budget_gets_the_messages_that_confirm_it(length):
    assert 10 * plan(None, rate=10, p99="50ms", **length).sustained_s(10) > 300
