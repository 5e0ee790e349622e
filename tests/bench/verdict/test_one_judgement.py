"""On random records with a known truth, all outputs agree, and none promises what is untrue."""

import html
import itertools
import json
import math
import random
import re
from dataclasses import asdict
from pathlib import Path

import pytest

from publish import results
from tests.support.bench_results import in_full, result_of
from tests.support.bench_runs import manifest, window
from tests.support.tree import ROOT
from ztransport_bench import pytest_plugin
from ztransport_bench.job import Job
from ztransport_bench.plan.settings import Settings
from ztransport_bench.record import Run
from ztransport_bench.record.histograms import Histogram, encoded
from ztransport_bench.record.window import Window
from ztransport_bench.report import answer, budget, export, json_document, page
from ztransport_bench.report.format import words
from ztransport_bench.report.verbose import details
from ztransport_bench.result import Result, evaluate
from ztransport_bench.run import capacity_search
from ztransport_bench.stats import scene_names, staircase_steps, statistics, terms
from ztransport_bench.stats.sweep import main_sweep
from ztransport_bench.verdict.decision import decide

pytestmark = pytest.mark.slow

NAMES = ("plain", "tls", "mtls", "proxy-tls:nginx")
KINDS = ("closed loop", "one rate", "listed rates", "staircase", "targets")
RATES = (500, 1_000, 2_000, 3_000, 4_000, 6_000, 8_000, 16_000, 60_000)
BUDGETS_S, BUDGET_S, PAUSE_S = (0.001, 0.003, 0.01, 0.03, 0.1, 2.0), 0.01, 0.9
SEEDS = range(6)


class World:
    """Servers whose p99 grows with the rate up to their peak, and a record of them."""

    def __init__(self, kind, seed):
        self.random = drawn = random.Random(f"{kind}/{seed}")
        self.pauses, self.noise = seed % 3 == 0, drawn.choice([0.01, 0.1, 0.2])
        plain = drawn.uniform(8_000, 40_000)
        tls = plain * drawn.choice([1, 0.9, 0.6])
        self.peaks = dict(zip(NAMES, (plain, tls, tls, tls * drawn.choice([1, 0.3])), strict=True))
        listed = {"closed loop": [], "listed rates": RATES[1::2], "staircase": RATES[:3]}
        rates = listed.get(kind, [drawn.choice(RATES[2:])])
        made = manifest(NAMES, ["custom"], blocks=7) | {"complete": True, "p99_budget_s": BUDGET_S}
        made["scenario"] |= {"rates_asked": list(rates)}
        if kind == "staircase":
            made["scenario"] |= {"ladder": True, "staircase_budget_s": BUDGET_S}
            made["scenario"]["staircase_fit"] = seed % 2 == 1
        if kind == "targets":
            made["scenario"]["targets"] = [{"name": name} for name in NAMES]
        self.run = Run(Path("made"), made, [])
        self.measure(rates, missing=drawn.choice([0, 0, 0.1, 0.5]))
        self.summary = statistics.summarise(self.run)
        for _ in range(3):
            for name, rate in decide(self.summary).evidence.to_sustain[:1]:
                self.run.windows.append(self.window(name, 6, rate, unbroken=True))
                self.summary = statistics.summarise(self.run)

    def measure(self, rates, missing):
        steps = {name: peak / 2 for name, peak in self.peaks.items()}
        for block, name in itertools.product(range(7), NAMES):
            if block and self.random.random() < missing:
                continue
            self.run.windows.extend(self.window(name, block, rate) for rate in (None, *rates))
            for number in range(4 if self.run.manifest["scenario"].get("ladder") else 0):
                step = self.window(name, block, steps[name], round=number, staircase=True)
                has_passed = not staircase_steps.judge_step(
                    Window.of(step), self.run.manifest
                ).failure
                steps[name] = capacity_search.next_rate(
                    steps[name], 1, capacity_search.STEP, has_passed=has_passed
                )
                self.run.windows.append(step)

    def p99_s(self, name, rate):
        return 0.0005 + 0.04 * (rate / self.peaks[name]) ** 2

    def window(self, name, block, rate, **more):
        slowness = self.random.uniform(1 - self.noise, 1 + self.noise)
        peak = self.peaks[name] / slowness
        p99_s = self.p99_s(name, (rate or peak) * slowness)
        p99_s += PAUSE_S if self.pauses and more.get("unbroken") else 0
        count = round(min(rate or peak, peak))
        times = encoded(Histogram.of([round(p99_s * 1e9)] * count)) if rate else None
        own = {"costs": {"broker": 1e6 / peak}, "count": count}
        own |= {"load": "open" if rate else "closed", "workload": "custom"}
        errors = {"Unsent": math.ceil(rate - peak)} if rate and rate > peak else {}
        facts = {"rate_asked": rate, "generation": block, "seconds_asked": 1, "errors": errors}
        facts["histograms"] = {"response": times, "service": None, "send_delay": None}
        return window(name, block, **own) | facts | more

    def fits(self, name, rate, budget_s):
        """Whether a rate fits in short windows, at the machine's best."""
        rate *= 0.99 - self.noise
        return rate <= self.peaks[name] and self.p99_s(name, rate) <= budget_s


@pytest.fixture(scope="module", params=list(itertools.product(KINDS, SEEDS)), ids=str)
def world(request):
    return World(*request.param)


def test_no_advice_recommends_a_rate_that_the_truth_or_the_record_refutes(world):
    overall = decide(world.summary)
    paused = [one["rate_asked"] for one in world.run.windows if world.pauses and "unbroken" in one]
    for rate, budget_s in itertools.product(RATES, BUDGETS_S):
        decision = decide(world.summary, rate, budget_s)
        text = budget.advice(result_of(world.summary), rate, 1e3 * budget_s)
        assert text.startswith(("Use", "There are too few")) == bool(decision.recommended)
        assert not decision.ruled_out.keys() & decision.inconclusive.keys()
        for name in decision.recommended:
            assert world.fits(name, rate, budget_s)
            assert name not in {*decision.ruled_out, *decision.inconclusive}
            assert re.search(rf"(?m)^{words.way(name)} .* within$", text)
            assert budget_s > PAUSE_S or rate < min(paused, default=math.inf)
            if world.summary.steps and budget_s <= BUDGET_S:
                assert rate <= overall.capacity[name].rate


def test_a_looser_budget_never_lowers_a_capacity(world):
    capacities = [decide(world.summary, budget_s=seconds).capacity for seconds in BUDGETS_S]
    for name in capacities[0]:
        rates = [capacity[name].rate or 0 for capacity in capacities]
        assert rates == sorted(rates)
        assert all(map(world.fits, itertools.repeat(name), rates, BUDGETS_S))


def test_only_a_sustained_load_that_passed_gives_a_rate_to_plan_with(world):
    found, rows = answer.of(result_of(world.summary)), export.rows(result_of(world.summary))
    if world.pauses:
        assert found.decision.sustained_rate is None
        assert "Plan with" not in found.recommendation
        assert not any(row["sustained_rate"] for row in rows)
    elif world.summary.steps:
        assert f"Plan with {found.decision.sustained_rate:,.0f} " in found.recommendation
    if rate := found.decision.sustained_rate:
        assert decide(world.summary, rate).recommended
        assert any(world.fits(name, rate, BUDGET_S) for name in found.decision.recommended)
        assert rate in [row["sustained_rate"] for row in rows]


def test_rows_json_and_fixture_have_the_same_states_and_capacities(world):
    decision, measured = (
        decide(world.summary),
        pytest_plugin.Measurement(Result(world.run, world.summary), Path()),
    )
    stored = json.loads(
        json.dumps(
            json_document.of(result_of(world.summary)) | json_document.decision(decision),
            allow_nan=False,
        )
    )
    states = {
        (scene["rate"], costs["variant"]): costs["state"]
        for scene in stored["scenes"]
        for costs in scene["costs"]
    }
    for row in export.rows(result_of(world.summary)):
        name, rate = row["variant"], row["offered_rate"]
        cost, _ = pytest_plugin._cost(measured.result, pytest_plugin.Cell("custom", name))
        assert (row["state"], row["sustained_rate"]) == (states[rate, name], cost.sustained_rate)
        assert row["overloaded"] == (row["state"] == "overloaded")
        if rate and rate == cost.figures["open_rate"]:
            assert cost.figures["open_state"] == row["state"]
        if rate and not world.fits(name, rate, math.inf):
            assert row["overloaded"]
        if row["overloaded"]:
            assert name not in decide(world.summary, rate, 2.0).recommended
        for key, value in asdict(decision.capacity[name]).items() if decision.capacity else ():
            assert value == row[f"capacity_{key}"] == cost.figures[f"capacity_{key}"]
            assert value == stored["capacity"][name][key]


def test_terminal_and_manual_name_the_same_states(world):
    sweep = main_sweep(world.summary)
    terminal = str(answer.of(result_of(world.summary)))
    if sweep.asks_capacity and sweep.stated:
        terminal = details(result_of(world.summary)).partition(scene_names.title(sweep.stated))[2]
    manual = results.captioned_table(sweep, "message")[0]
    for costs, text in itertools.product(
        sweep.stated.costs if sweep.stated else (), (terminal, manual)
    ):
        name = words.way(costs.variant)
        if costs.variant == "mtls" and text is terminal and not sweep.asks_capacity:
            is_folded = "Mutual TLS is within noise" in in_full(result_of(world.summary))
            name = "TLS in the process" if is_folded else f"(?:{name}|mutual TLS)"
        row = re.search(rf"(?m)^(\| |  )?{name}( +\|| \d|  ).*", text)[0]
        assert {*re.findall("saturated|overloaded", row)} == {costs.state} - {"carried"}


@pytest.mark.parametrize("kind", KINDS)
def test_the_page_has_the_terminals_answer(kind):
    world = World(kind, 1)
    found, text = (
        answer.of(result_of(world.summary)),
        html.unescape(page.render(Result(world.run, world.summary))),
    )
    assert found.recommendation in text
    assert all(
        f">{cell}<" in text for grid, _ in found.sections for row in grid.rows for cell in row
    )


def test_the_reference_lists_every_cause():
    source = Path(terms.__file__).read_text().partition("# The causes")[2].partition("@")[0]
    listed = (ROOT / "docs/reference/benchmark.rst").read_text()
    causes = re.findall(r'"(.+?)"', source)
    assert causes
    assert [cause for cause in causes if f"``{cause}``" not in listed] == []


def test_each_tested_variant_gets_a_rate_to_plan_with_near_its_own_capacity():
    world, job = World("staircase", 1), Job(Settings(rate="auto"), "run")
    job.sustain([("custom", name) for name in NAMES])
    for _, name, rate in job._sustained_loads(world.run):
        world.run.windows.append(world.window(name, 6, rate, unbroken=True))
    for row in export.rows(evaluate(world.run)):
        assert 0.55 < row["sustained_rate"] / row["capacity_rate"] < 0.9
