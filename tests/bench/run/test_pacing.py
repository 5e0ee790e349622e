"""A run that is short of time drops rounds and restarts, but no block. It runs in virtual time."""

from collections import Counter, defaultdict
from types import SimpleNamespace

import pytest

from tests.support.bench_runs import MemoryRecord, window_at
from ztransport_bench.plan import workloads
from ztransport_bench.run import runner
from ztransport_bench.run.calibration import Calibration
from ztransport_bench.run.schedule import Schedule

BRIEF = workloads.profile("brief").resolved({})
RATES = {"cluster-echo": [2_000], "cluster-64k": [400], "cluster-publish": [2_000]}
RATES["cluster-replicated"] = [1_000]


class SlowRun(runner._Run):
    """`make bench` on a machine that needs `slowness` times as long to start and to connect."""

    def __init__(self, slowness):
        record = MemoryRecord({"seed": 1})
        session = SimpleNamespace(restart=self._start, generation=0)
        super().__init__(session, record, BRIEF, lambda _: None)
        self.now, self.slowness, self.connected = 0.0, slowness, set()

    def _start(self, generation):
        self.now += 4 * self.slowness
        self._session.generation, self.connected = generation, set()

    def _prepare(self):
        self.now += 9 * self.slowness
        found = dict.fromkeys(BRIEF.workloads, Calibration(5e-4, {}, False, 0.0, least_rate=1e4))
        return Schedule(BRIEF, found, RATES, 1)

    def _measure_window(self, place):
        cell = place.cell
        self.now += self._schedule.expected_s(cell)
        self.now += 0.1 * self.slowness * ((cell.workload, cell.variant) not in self.connected)
        self.connected.add((cell.workload, cell.variant))
        return window_at(place, generation=self._session.generation)


@pytest.mark.parametrize(
    ("slowness", "drops_rounds", "generations"),
    [(1, False, [6]), (2, True, [6]), (4, True, range(2, 6))],
)
def test_every_row_keeps_its_blocks_within_the_time_limit(
    slowness, drops_rounds, generations, monkeypatch
):
    run = SlowRun(slowness)
    monkeypatch.setattr(runner, "time", SimpleNamespace(monotonic=lambda: run.now))
    run.measure()
    assert run.now <= 200
    rows, windows = defaultdict(list), run._record.windows
    for one in (one for one in windows if one["variant"] != "reference"):
        rows[one["workload"], one["load"]].append(one)
    assert len(rows) == 11
    published = sum(one["variant"] == "tls" for one in rows["cluster-publish", "open"])
    assert published == 12  # windows of 125 messages, for a p99
    for (workload, _), own in rows.items():
        assert {one["block"] for one in own} == set(BRIEF.blocks_of(workload))
        assert len(set(Counter((one["block"], one["round"]) for one in own).values())) == 1
    assert len({one["generation"] for one in rows["cluster-json", "closed"]}) in generations
    assert (len(windows) < len(list(run._schedule.places()))) == drops_rounds


def test_the_rounds_that_fit_are_spread_over_the_blocks_and_favour_the_lead(monkeypatch):
    run = SlowRun(2)
    monkeypatch.setattr(runner, "time", SimpleNamespace(monotonic=lambda: run.now))
    run.measure()

    def rounds(workload):
        own = (one for one in run._record.windows if one["workload"] == workload)
        found = Counter(
            one["block"] for one in own if one["rate_asked"] and one["variant"] == "tls"
        )
        return [found[block] for block in BRIEF.blocks_of("cluster-publish")]

    lead, other = rounds("cluster-echo"), rounds("cluster-64k")
    assert max(lead) <= 2 * min(lead)
    # These are shares of the planned rounds after each block's first, which is never dropped.
    assert (sum(lead) - 6) / (6 * 6) > (sum(other) - 6) / (6 * 2)


@pytest.mark.parametrize("name", ["brief", "quick"])
def test_the_reference_adds_no_load_to_the_servers_of_any_variant(name):
    profile = workloads.profile(name).resolved({})
    found = dict.fromkeys(profile.workloads, Calibration(5e-4, {}, False, 0.0, least_rate=1e4))
    schedule = Schedule(profile, found, {work: [2_000] for work in profile.workloads}, 1)
    references = [place for place in schedule.places() if place.cell.variant == "reference"]
    assert any(place.cell.rate for place in references)
    servers = {schedule.asked(place, 1e4).variant for place in references}
    assert not servers & set(profile.all_variants)
